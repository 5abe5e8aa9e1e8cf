"""The sidecar's reports arrive whole and in order, and a main process that reads nothing cannot block the sidecar."""

from __future__ import annotations

import logging
import os

import pytest

from celery_strategies.ipc.reports import MAX_BUFFERED_BYTES, LogReport, ReportReader, ReportWriter


@pytest.fixture
def pipe():
    read_fd, write_fd = os.pipe()
    yield ReportReader(read_fd), ReportWriter(write_fd)
    os.close(read_fd)
    os.close(write_fd)


def receive_all(reader, writer):
    reports = []
    for _ in range(200):
        writer.flush()
        reports += reader.receive()
    return reports


def test_a_report_that_is_larger_than_the_pipe_arrives_whole(pipe):
    reader, writer = pipe
    reports = [LogReport(logging.INFO, "x" * 200_000), LogReport(logging.INFO, "next")]
    for report in reports:
        writer.send(report)
    assert reader.receive() == []
    assert receive_all(reader, writer) == reports


def test_the_newest_reports_are_dropped_while_the_buffer_is_full(pipe):
    reader, writer = pipe
    reports = [LogReport(logging.INFO, f"{n:1000}") for n in range(MAX_BUFFERED_BYTES // 500)]
    for report in reports:
        writer.send(report)
    received = receive_all(reader, writer)
    assert len(reports) / 3 < len(received) < len(reports)
    assert received == reports[: len(received)]
