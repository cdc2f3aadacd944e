"""Compares what has passed the two proxies, apart from the differences that the manual lists."""

from dataclasses import dataclass, replace

from .actors import Received, has_response_body
from .plan import LIMITED_BYTES, Exchange, Headers, digest
from .wire import value_of

# Each rule below names the words with which the manual describes its difference.
FRAMING = "Framing"
OWN_PAGES = "Own responses"
SERVER = "`Server`"
ADDED = "Added headers"
UNDERSCORES = "Underscores"
SPELLING = "Spelling"
BOTH_FRAMINGS = "Length and chunks"
HELD = "Short responses"
REFUSED_CHUNKS = "Refused chunks"
ALL = [FRAMING, OWN_PAGES, SERVER, ADDED, UNDERSCORES, SPELLING, BOTH_FRAMINGS, HELD, REFUSED_CHUNKS]

NGINX_ONLY = {"x-request-id", "x-scheme", "x-forwarded-scheme", "x-original-forwarded-for"}


@dataclass(frozen=True)
class Outcome:
    at_client: Received | None
    at_pod: list[Received]


def without(headers: Headers, names: set[str]) -> Headers:
    return [(name, value) for name, value in headers if name.lower() not in names]


def request_essentials(exchange: Exchange, request: Received) -> Received:
    # The proxies listen on different ports.
    headers = without(request.headers, {"x-exchange", "x-forwarded-port", "connection"})
    headers = without(headers, NGINX_ONLY)  # ADDED
    headers = without(headers, {"x_underscore"})  # UNDERSCORES
    if exchange.host in ("unbuffered", "grpc") or exchange.request.size == 0:  # FRAMING
        headers = without(headers, {"content-length", "transfer-encoding"})

    # SPELLING: only the names that an HTTP/1 client has written are compared exactly.
    spelled = {name.lower() for name, _ in exchange.request.headers if not name.startswith(("X-Forw", "X-Real"))}
    is_exact = exchange.protocol != "http2"
    headers = [(name if is_exact and name.lower() in spelled else name.lower(), value) for name, value in headers]
    return replace(request, headers=sorted(headers, key=lambda header: header[0]))


def response_essentials(exchange: Exchange, response: Received | None) -> Received | None:
    if response is None:
        return None
    if value_of(response.headers, "content-type") != "text/x-pod" and response.start not in ("204", "304"):
        # HELD
        is_cut = exchange.response.pace == "cut" and exchange.pod != "mute" and response.start == "502"
        return None if is_cut else Received(response.start, [], "")  # OWN_PAGES

    headers = without(response.headers, {"date", "connection", "content-type"})
    headers = without(headers, {"server"})  # SERVER
    is_empty_grpc = exchange.host == "grpc" and exchange.method == "HEAD"
    if exchange.response.framing != "length" or is_empty_grpc:  # FRAMING
        headers = without(headers, {"content-length", "transfer-encoding"})
    return replace(response, headers=sorted(headers, key=lambda header: header[0]))


def essentials(exchange: Exchange, outcome: Outcome) -> Outcome:
    requests = [request_essentials(exchange, request) for request in outcome.at_pod]
    # Both repeat a request if its pod closes a connection that they have reused.
    may_repeat = exchange.pod == "mute" or exchange.response.pace == "cut"
    if may_repeat and exchange.method not in ("POST", "PATCH"):
        requests = requests[:1]
    return Outcome(response_essentials(exchange, outcome.at_client), requests)


def compare(exchange: Exchange, of_nginx: Outcome, of_phalanx: Outcome) -> str | None:
    """Describes the difference, if there is one."""
    expected = essentials(exchange, of_nginx)
    found = essentials(exchange, of_phalanx)

    request = exchange.request
    is_refused = exchange.host == "limited" and request.size > LIMITED_BYTES and request.pace != "cut"
    if is_refused and exchange.protocol == "tls" and request.framing == "chunked":  # REFUSED_CHUNKS
        expected = Outcome(Received("413", [], ""), [])

    response = exchange.response
    if response.framing == "both" and expected.at_pod == found.at_pod and found.at_client:  # BOTH_FRAMINGS
        sent = digest(response.body() if has_response_body(exchange) else b"")
        if found.at_client.body == sent and response.pace != "cut" or exchange.method == "HEAD":
            return None
    if response.framing == "both" and response.pace == "cut" and expected.at_pod == found.at_pod:
        expected = replace(expected, at_client=None) if found.at_client is None else expected

    return None if found == expected else f"  nginx:   {expected}\n  Phalanx: {found}"
