"""The pods and the clients. Each acts out its part of an exchange, and records what it has received."""

import asyncio
import ssl
from collections import defaultdict
from contextlib import suppress
from dataclasses import dataclass

from harness import ADDRESS

from .plan import Exchange, Headers, Message, digest, generate
from .wire import BROKEN, PAUSE_SECONDS, Http2, read_body, read_head, value_of, write_body, write_head

# The header that tells a pod the seed of an exchange and the name of the proxy.
LABEL = "x-exchange"
EMPTY = Message([], 0, "none", "fast")
Streams = tuple[asyncio.StreamReader, asyncio.StreamWriter]


@dataclass(frozen=True)
class Received:
    """A whole message."""

    # The method and the target, or the status.
    start: str
    headers: Headers
    body: str


def has_response_body(exchange: Exchange) -> bool:
    return exchange.method != "HEAD" and exchange.response.framing != "none"


class Pods:
    def __init__(self) -> None:
        self.received: defaultdict[str, list[Received]] = defaultdict(list)
        self.tasks: set[asyncio.Task[None]] = set()

    async def serve_http1(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        # Python 3.11 prints a traceback for each handler that the end of the run cancels.
        with suppress(asyncio.CancelledError, *BROKEN):
            while await self.answer_http1(reader, writer):
                pass
        writer.close()

    async def answer_http1(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> bool:
        """Returns whether the connection stays open."""
        (method, target, _), headers = await read_head(reader)
        label = value_of(headers, LABEL) or ""
        exchange = generate(int(label.split()[0]))
        if exchange.pod != "early":
            body = await read_body(reader, headers, is_request=True)
            self.received[label].append(Received(f"{method} {target}", headers, digest(body)))
        if exchange.pod == "mute":
            return False

        response = exchange.response
        closes = response.framing in ("close", "both") or exchange.pod == "early"
        own = [("Content-Type", "text/x-pod"), *([("Connection", "close")] if closes else [])]
        write_head(writer, f"HTTP/1.1 {exchange.status} Status", own, response)
        if has_response_body(exchange):
            await write_body(writer, response)
        if exchange.pod == "early":
            await read_body(reader, headers, is_request=True)
        return not closes and not (has_response_body(exchange) and response.pace == "cut")

    async def serve_http2(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        def begin(stream: int) -> None:
            task = asyncio.create_task(self.answer_http2(connection, stream))
            self.tasks.add(task)
            task.add_done_callback(self.tasks.discard)

        connection = Http2(reader, writer, is_client=False)
        with suppress(asyncio.CancelledError):
            await connection.run(begin)
        writer.close()

    async def answer_http2(self, connection: Http2, stream: int) -> None:
        with suppress(*BROKEN):
            headers = await connection.read_head(stream)
            label = value_of(headers, LABEL) or ""
            exchange = generate(int(label.split()[0]))
            body = await connection.read_body(stream)

            start = f"{value_of(headers, ':method')} {value_of(headers, ':path')}"
            host = value_of(headers, ":authority") or value_of(headers, "host") or ""
            plain = [(name, value) for name, value in headers if not name.startswith(":") and name != "host"]
            self.received[label].append(Received(start, [("host", host), *plain], digest(body)))
            if exchange.pod == "mute":
                connection.writer.close()
                return

            own = [(":status", str(exchange.status)), ("content-type", "text/x-pod")]
            connection.write_head(stream, own, exchange.response, has_response_body(exchange))
            if has_response_body(exchange):
                await connection.write_body(stream, exchange.response)


class Clients:
    """The clients of one proxy. Many exchanges share one HTTP/2 connection, and HTTP/1 connections are reused."""

    def __init__(self, name: str, ports: tuple[int, int], source: str = ADDRESS) -> None:
        self.name, self.ports, self.source = name, ports, source
        self.idle: defaultdict[str, list[Streams]] = defaultdict(list)
        self.shared: Http2 | None = None
        self.opening = asyncio.Lock()
        self.tasks: list[asyncio.Task[None]] = []

    async def connect(self, protocol: str) -> Streams:
        context = None
        if protocol != "http1":
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            context.check_hostname = False
            context.verify_mode = ssl.CERT_NONE
            context.set_alpn_protocols(["h2" if protocol == "http2" else "http/1.1"])
        port = self.ports[protocol != "http1"]
        return await asyncio.open_connection(ADDRESS, port, ssl=context, local_addr=(self.source, 0))

    async def connect_http2(self) -> Http2:
        connection = Http2(*await self.connect("http2"), is_client=True)
        self.tasks.append(asyncio.create_task(connection.run()))
        return connection

    async def send(self, seed: int) -> Received | None:
        """Returns `None` unless a whole response has arrived."""
        exchange = generate(seed)
        send = self.send_http2 if exchange.protocol == "http2" else self.send_http1
        with suppress(*BROKEN):
            return await send(exchange, [(LABEL, f"{seed} {self.name}")])
        return None

    async def send_http1(self, exchange: Exchange, headers: Headers) -> Received | None:
        idle = self.idle[exchange.protocol]
        idle[:] = [(reader, writer) for reader, writer in idle if not reader.at_eof()]
        reader, writer = idle.pop() if idle else await self.connect(exchange.protocol)
        is_reusable = False
        try:
            expect = [("Expect", "100-continue")] if exchange.expects_continue else []
            line = f"{exchange.method} {exchange.target} HTTP/1.1"
            write_head(writer, line, [("Host", f"{exchange.host}.test"), *headers, *expect], exchange.request)
            (_, status, *_), received = await read_head(reader) if expect else (["", "100"], [])

            # As urllib does, it sends the whole body before it reads.
            if status == "100":
                await write_body(writer, exchange.request)
                if exchange.request.pace == "cut":
                    return None
                (_, status, *_), received = await read_head(reader)

            await asyncio.sleep(PAUSE_SECONDS * exchange.reader_pauses)
            is_empty = exchange.method == "HEAD" or status in ("204", "304")
            body = b"" if is_empty else await read_body(reader, received, is_request=False)
            is_reusable = value_of(received, "connection") != "close" and status != "413"
            return Received(status, received, digest(body))
        finally:
            if is_reusable:
                idle.append((reader, writer))
            else:
                writer.close()

    async def send_http2(self, exchange: Exchange, headers: Headers) -> Received | None:
        async with self.opening:
            connection = self.shared = self.shared or await self.connect_http2()
        has_body = exchange.request.framing != "none"
        target = (exchange.method, exchange.host, exchange.target)
        stream = open_stream(connection, target, headers, exchange.request, has_body)

        # A proxy that has answered may reset the stream.
        with suppress(*BROKEN):
            if has_body:
                await connection.write_body(stream, exchange.request)
        if exchange.request.pace == "cut":
            return None

        (_, status), *received = await connection.read_head(stream)
        await asyncio.sleep(PAUSE_SECONDS * exchange.reader_pauses)
        return Received(status, received, digest(await connection.read_body(stream)))


def open_stream(
    connection: Http2, target: tuple[str, str, str], headers: Headers, body: Message = EMPTY, has_body: bool = False
) -> int:
    method, host, path = target
    stream: int = connection.call("get_next_available_stream_id")
    start = [(":method", method), (":scheme", "https"), (":authority", f"{host}.test"), (":path", path)]
    connection.write_head(stream, [*start, *headers], body, has_body)
    return stream
