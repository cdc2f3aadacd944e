"""Generates exchanges from a seed. An exchange describes what a client and a pod do."""

import hashlib
import random
from dataclasses import dataclass

Headers = list[tuple[str, str]]

# The hosts differ in their annotations and pods; see `traffic.SITES`.
HOSTS = ["plain"] * 5 + ["unbuffered", "grpc", "lossy", "rooted", "prefixed", "limited"]
# The `proxy-body-size` of the host `limited`.
LIMITED_BYTES = 50 << 10
SIZES = [0, 1, 100, 100, 5_000, 16_384, 32_769, 70_000, 300_000, 2_000_000]
PATHS = ["/", "/a/b.js", "/a%20b", "/a%2Fb", "//a//b/", "/%C3%A9", "/a;b=c", "/a+b", "/a/" + "x" * 2_000]
QUERIES = ["", "", "?", "?a=b&c", "?a=%2F&b=%20+", "?a=[1]&b=/../"]
REQUEST_HEADERS = [
    ("Accept", "text/html, */*;q=0.8"),
    ("SOAPAction", "urn:Order"),
    ("x-lower-case", "a"),
    ("X-Twice", "1"),
    ("X-Twice", "2"),
    ("X-Text", "caf\xe9  au lait"),
    ("X-Long", "y" * 6_000),
    ("Cookie", "a=1; b=2"),
    ("Authorization", "Bearer abc"),
    ("Range", "bytes=0-9"),
    ("X-Forwarded-For", "203.0.113.9"),
    ("X-Real-IP", "203.0.113.9"),
    ("Proxy", "http://proxy.test"),
    ("X_Underscore", "a"),
]
RESPONSE_HEADERS = [
    ("ETag", '"v1"'),
    ("Set-Cookie", "a=1; Path=/"),
    ("Set-Cookie", "b=2"),
    ("X-Text", "caf\xe9"),
    ("x-lower-case", "a"),
    ("Location", "http://elsewhere.test/a"),
    ("Cache-Control", "no-store"),
    ("X-Long", "y" * 2_000),
]


@dataclass(frozen=True)
class Message:
    headers: Headers
    size: int
    # none, length, chunked; for responses also close, and both (chunked with a wrong length).
    framing: str
    # fast, slow, pause, or cut: the sender closes the connection in the middle of the body.
    pace: str

    def body(self) -> bytes:
        return random.Random(self.size).randbytes(self.size)


@dataclass(frozen=True)
class Exchange:
    # http1, tls or http2.
    protocol: str
    host: str
    method: str
    target: str
    request: Message
    expects_continue: bool
    # answer; early: answer without reading the body; mute: close without an answer.
    pod: str
    status: int
    response: Message
    reader_pauses: bool


def digest(body: bytes) -> str:
    return f"{len(body)} bytes, {hashlib.sha256(body).hexdigest()[:8]}"


def generate(seed: int) -> Exchange:
    chance = random.Random(seed)
    host = chance.choice(HOSTS)
    protocol = "http2" if host == "grpc" else chance.choice(["http1", "tls", "http2"])
    method = chance.choice(["GET", "GET", "HEAD", "POST", "POST", "PUT", "PATCH", "DELETE", "OPTIONS", "PROPFIND"])

    def message(headers: Headers, framing: str) -> Message:
        size = 0 if framing == "none" else chance.choice(SIZES[:-1] if host == "lossy" else SIZES)
        pace = chance.choice(["fast"] * 6 + ["slow", "pause", "cut"]) if size > 1 else "fast"
        if pace == "cut" and framing == "close":
            pace = "pause"
        return Message([header for header in headers if chance.random() < 0.3], size, framing, pace)

    has_body = method in ("POST", "PUT", "PATCH") or (method != "HEAD" and chance.random() < 0.2)
    request = message(REQUEST_HEADERS, chance.choice(["length", "chunked"]) if has_body else "none")

    status = chance.choice([200] * 6 + [201, 204, 206, 302, 304, 404, 429, 500, 503])
    framings = ["length", "chunked"] if host == "grpc" else ["length", "length", "chunked", "chunked", "close", "both"]
    response = message(RESPONSE_HEADERS, "none" if status in (204, 304) else chance.choice(framings))

    # While a proxy is still sending, it is a matter of timing whether it sees an early answer or a broken connection.
    may_be_early = request.size <= 5_000 and host not in ("unbuffered", "grpc")
    pod = chance.choice(["answer"] * 12 + ["mute", "early" if may_be_early else "answer"])
    # nginx decodes a path that it rewrites.
    path = "/app" + chance.choice(PATHS[:2]) if host == "prefixed" else chance.choice(PATHS)
    return Exchange(
        protocol=protocol,
        host=host,
        method=method,
        target=path + chance.choice(QUERIES[3:] if host == "prefixed" else QUERIES),
        request=request,
        expects_continue=protocol != "http2" and request.size > 0 and chance.random() < 0.2,
        pod=pod,
        status=status,
        response=response,
        reader_pauses=chance.random() < 0.1,
    )
