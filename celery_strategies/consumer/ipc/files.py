"""File descriptor helpers, and the framing of objects that the processes of one worker exchange."""

from __future__ import annotations

import os
import pickle
import struct
from typing import Any

_LENGTH = struct.Struct("I")


def read_nowait(fd: int, max_bytes: int) -> bytes:
    """Return the bytes that are available on a non-blocking descriptor. Eventlet's ``os.read`` would wait."""
    buffer = bytearray(max_bytes)
    try:
        return bytes(buffer[: os.readv(fd, [buffer])])
    except BlockingIOError:
        return b""


def encode_frame(value: object) -> bytes:
    """Return a pickled value, preceded by its length. Frames never leave the worker that wrote them."""
    data = pickle.dumps(value)
    return _LENGTH.pack(len(data)) + data


def decode_frames(data: bytes) -> tuple[list[Any], bytes]:
    """Return the values of the complete frames in *data*, and the bytes of a trailing incomplete frame."""
    values = []
    offset = 0
    while (start := offset + _LENGTH.size) <= len(data):
        end = start + _LENGTH.unpack_from(data, offset)[0]
        if end > len(data):
            break
        values.append(pickle.loads(data[start:end]))
        offset = end
    return values, data[offset:]
