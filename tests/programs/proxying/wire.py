"""Reads and writes messages in HTTP/1.1 and HTTP/2, at the pace of a plan."""

import asyncio
import importlib
import sys
from collections import defaultdict
from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from typing import Any

from .plan import Headers, Message

# Longer than the interval after which the proxy parks a connection, or tries another pod.
PAUSE_SECONDS = 2.2
BROKEN = (OSError, asyncio.IncompleteReadError)


async def pieces(message: Message) -> AsyncIterator[bytes]:
    """Yields the body, or half of it if the message is cut."""
    body = message.body()
    count = {"fast": 1, "slow": 7}.get(message.pace, 2)
    for index in range(1 if message.pace == "cut" else count):
        if index:
            await asyncio.sleep(0.05 if message.pace == "slow" else PAUSE_SECONDS)
        if piece := body[len(body) * index // count : len(body) * (index + 1) // count]:
            yield piece


def write_head(writer: asyncio.StreamWriter, line: str, headers: Headers, message: Message) -> None:
    chunked = ("Transfer-Encoding", "chunked")
    framing = {
        "length": [("Content-Length", str(message.size))],
        "chunked": [chunked],
        "both": [("Content-Length", "1"), chunked],
    }
    all_headers = [*headers, *message.headers, *framing.get(message.framing, [])]
    writer.write("\r\n".join([line, *(f"{name}: {value}" for name, value in all_headers), "", ""]).encode("latin-1"))


async def write_body(writer: asyncio.StreamWriter, message: Message) -> None:
    is_chunked = message.framing in ("chunked", "both")
    async for piece in pieces(message):
        writer.write(b"%x\r\n%s\r\n" % (len(piece), piece) if is_chunked else piece)
        await writer.drain()
    if is_chunked and message.pace != "cut":
        writer.write(b"0\r\n\r\n")


async def read_head(reader: asyncio.StreamReader) -> tuple[list[str], Headers]:
    line, *fields = (await reader.readuntil(b"\r\n\r\n")).decode("latin-1").split("\r\n")[:-2]
    return line.split(" "), [(name, value.strip(" ")) for name, _, value in (field.partition(":") for field in fields)]


def value_of(headers: Headers, name: str) -> str | None:
    return next((value for known, value in headers if known.lower() == name), None)


async def read_body(reader: asyncio.StreamReader, headers: Headers, is_request: bool) -> bytes:
    if value_of(headers, "transfer-encoding") is None:
        length = value_of(headers, "content-length")
        return await reader.readexactly(int(length or 0)) if length or is_request else await reader.read()

    body = bytearray()
    while size := int(await reader.readuntil(b"\r\n"), 16):
        body += (await reader.readexactly(size + 2))[:-2]
    await reader.readuntil(b"\r\n")
    return bytes(body)


class Http2:
    """One side of a connection. Data counts as read, and opens the window again, only in `read_body`."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, is_client: bool) -> None:
        # The package is on the path only once the check has installed it.
        configuration = importlib.import_module("h2.config").H2Configuration(client_side=is_client)
        self.state: Any = importlib.import_module("h2.connection").H2Connection(configuration)
        self.errors: type[Exception] = importlib.import_module("h2.exceptions").H2Error
        self.reader, self.writer = reader, writer
        self.events: defaultdict[int, asyncio.Queue[Any]] = defaultdict(asyncio.Queue)
        self.changed = asyncio.Event()
        self.is_closed = False
        self.state.initiate_connection()
        self.call("increment_flow_control_window", 1 << 30)

    def call(self, method: str, *arguments: object) -> Any:
        if self.is_closed:
            raise ConnectionResetError
        try:
            result = getattr(self.state, method)(*arguments)
        except self.errors as error:
            raise ConnectionResetError from error
        self.writer.write(self.state.data_to_send())
        return result

    async def run(self, on_request: Callable[[int], object] = lambda _: None) -> None:
        try:
            while data := await self.reader.read(1 << 16):
                for event in self.call("receive_data", data):
                    kind = type(event).__name__
                    if kind in ("RequestReceived", "ResponseReceived", "DataReceived", "StreamEnded", "StreamReset"):
                        self.events[event.stream_id].put_nowait(event)
                    if kind == "RequestReceived":
                        on_request(event.stream_id)
                    if kind == "ConnectionTerminated" and event.error_code:
                        print(f"an HTTP/2 connection was ended: {event}", file=sys.stderr)
                self.changed.set()
        except BROKEN as error:
            if error.__cause__:
                print(f"an HTTP/2 connection has failed: {error.__cause__!r}", file=sys.stderr)

        self.is_closed = True
        self.changed.set()
        for queue in self.events.values():
            queue.put_nowait(None)

    def write_head(self, stream: int, headers: Headers, message: Message, has_body: bool) -> None:
        length = [("content-length", str(message.size))] if message.framing == "length" else []
        fields = [*headers, *message.headers, *length]
        encoded = [(name.lower().encode(), value.encode("latin-1")) for name, value in fields]
        self.call("send_headers", stream, encoded, not has_body)

    async def write_body(self, stream: int, message: Message) -> None:
        async for piece in pieces(message):
            rest = memoryview(piece)
            while rest:
                if size := min(len(rest), 16_384, max(0, self.call("local_flow_control_window", stream))):
                    self.call("send_data", stream, bytes(rest[:size]))
                    rest = rest[size:]
                else:
                    self.changed.clear()
                    await self.changed.wait()
        if message.pace == "cut":
            self.call("reset_stream", stream, 8)
        else:
            self.call("end_stream", stream)

    async def next_event(self, stream: int) -> Any:
        queue = self.events[stream]
        event = None if self.is_closed and queue.empty() else await queue.get()
        if event is None or type(event).__name__ == "StreamReset":
            raise ConnectionResetError
        return event

    async def read_head(self, stream: int) -> Headers:
        return [(name.decode(), value.decode("latin-1")) for name, value in (await self.next_event(stream)).headers]

    async def read_body(self, stream: int) -> bytes:
        body = bytearray()
        while type(event := await self.next_event(stream)).__name__ == "DataReceived":
            body += event.data
            with suppress(ConnectionResetError, KeyError):
                self.call("increment_flow_control_window", max(1, event.flow_controlled_length), stream)
                self.call("increment_flow_control_window", max(1, event.flow_controlled_length))
        return bytes(body)
