"""The sidecar's notices arrive whole and in order, and a main process that reads nothing cannot block the sidecar."""

from __future__ import annotations

import logging
import os

import pytest

from celery_strategies.consumer.ipc.notices import (
    MAX_BUFFERED_BYTES,
    LogNotice,
    NoticeReader,
    NoticeWriter,
)


@pytest.fixture
def pipe():
    read_fd, write_fd = os.pipe()
    yield NoticeReader(read_fd), NoticeWriter(write_fd)
    os.close(read_fd)
    os.close(write_fd)


def receive_all(reader, writer):
    notices = []
    for _ in range(200):
        writer.flush()
        notices += reader.receive()
    return notices


def test_a_notice_that_is_larger_than_the_pipe_arrives_whole(pipe):
    reader, writer = pipe
    notices = [LogNotice(logging.INFO, "x" * 200_000), LogNotice(logging.INFO, "next")]
    for notice in notices:
        writer.send(notice)
    assert reader.receive() == []
    assert receive_all(reader, writer) == notices


def test_the_newest_notices_are_dropped_while_the_buffer_is_full(pipe):
    reader, writer = pipe
    notices = [LogNotice(logging.INFO, f"{n:1000}") for n in range(MAX_BUFFERED_BYTES // 500)]
    for notice in notices:
        writer.send(notice)
    received = receive_all(reader, writer)
    assert len(notices) / 3 < len(received) < len(notices)
    assert received == notices[: len(received)]
