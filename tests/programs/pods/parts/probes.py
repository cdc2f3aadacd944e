"""Probes and hooks of the main container. Each outcome follows from an order of events, never from a duration."""

from comparison.values import Object

from ..case import shell, variable
from ..draft import SYNC, Container, Dice, Pod, Role
from ..images import program
from .environment import REFERENCES

PORT = 8080
AT_ONCE = {"periodSeconds": 1, "timeoutSeconds": 60, "failureThreshold": 1}
PATIENTLY = AT_ONCE | {"failureThreshold": 1000}

# Only the first probe is logged. A third shows that probes do not fail: Phalanx may forgive the first, if it is early.
REPLY = program(rf"""
PATH=/bin
read -r request
head=$(while read -r line && [ ${{#line}} -gt 1 ]; do echo "header $line"; done | tr -d '\r' | sort -f)
case $request in
'') exit ;;
*/next*) answer=/opt/app/next ;;
*/loop*) exec printf 'HTTP/1.1 302 Found\r\nLocation: /loop\r\nContent-Length: 0\r\n\r\n' ;;
*) answer=/opt/app/answer; mkdir {SYNC}/first || mkdir {SYNC}/second || mkdir {SYNC}/third ;;
esac 2>/dev/null
[ -e {SYNC}/second ] || printf 'request %s\n%s\n' "$request" "$head" | tr -d '\r' >>{SYNC}/requests
cat $answer
""")
PATHS = ["", "/", "health", "/a b", "/a%20b?x=1&y=a+b", "//double", "/ü", "/x#part", "/%zz", "?only=query", "/a/../b"]
HEADERS = [
    ("Host", "shop.example"),
    ("host", "shop.example:80"),
    ("Accept", ""),
    ("Accept", "text/plain"),
    ("User-Agent", ""),
    ("user-agent", "mine"),
    ("X-Twice", "1"),
    ("x-twice", "2"),
    ("X-Padded", " grüße "),
    ("Authorization", "Bearer word"),
    ("Cookie", "a=1"),
    ("Connection", "keep-alive"),
    ("Accept-Encoding", "gzip"),
]
STATUS_LINES = ["HTTP/1.1 200 OK"] * 8 + [
    "HTTP/1.0 200 OK",
    "HTTP/1.1 200",
    "HTTP/1.1  200  Fine ",
    "HTTP/1.1 204 None",
]
STATUS_LINES += ["HTTP/1.1 299 Grüße", "HTTP/1.1 304 Same", "HTTP/1.1 399 Odd", "HTTP/1.1 404 No", "HTTP/1.1 503 Busy"]
STATUS_LINES += ["HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 200 OK", "HTTP/1.2 200 OK", "HTTP/2.0 200 OK", "200 OK"]
ANSWER_HEADERS = [
    "Content-Type : text/plain",
    "X-Folded: a\r\n\tb",
    "X-Empty:",
    "X-Text: grüße",
    "X Space: 1",
    "X-Long: " + "x" * 70000,
    "\r\n".join(["Set-Cookie: a=1"] * 150),
    "Connection: keep-alive",
    "Content-Encoding: gzip",
]
# Each has the headers that frame a body, and that body.
BODIES = [
    ([], ""),
    ([], "until the end"),
    (["Content-Length: 2"], "ok"),
    (["Content-Length: 2"], "ok and more"),
    (["Content-Length: 9"], "short"),
    (["Content-Length: 2", "Content-Length: 2"], "ok"),
    (["Content-Length: 20000"], "x" * 20000),
    (["Transfer-Encoding: chunked"], "2\r\nok\r\n0\r\n\r\n"),
    (["Transfer-Encoding: Chunked", "Content-Length: 99"], "2;x=y\r\nok\r\n0\r\nTrailer: 1\r\n\r\n"),
    (["Transfer-Encoding: chunked"], "2\r\nok\r\n"),
]
LOCATIONS = ["/next", "next?a=b", "../next#part", "/loop", "http://localhost:1/next", "//localhost:1/next", ""]


def any_handler(dice: Dice, pod: Pod, container: Container) -> None:
    if container.role is not Role.MAIN:
        return

    # Pods on the machine's network would compete for the port.
    served = [] if pod.spec.get("hostNetwork") else [http_probe, http_probe, http_probe, http_hook]
    dice.pick(exec_probe, start_hook, stop_hook, *served)(dice, container)
    pod.spec["terminationGracePeriodSeconds"] = 120


def inspection(dice: Dice, container: Container) -> Object:
    """Returns an action that writes what it sees to a file, and makes the container print that file last."""
    observations = ["status 'Uid|Gid|Groups|Cap(Eff|Bnd)|NoNewPrivs'", "variables '[A-Z]|a'", "pwd -P", "umask"]
    observations.append("""printf 'argument [%s]\\n' "$@" """)
    lines = [". /lib/observe.sh", "{", *observations, f"}} >{SYNC}/$$", f"mv {SYNC}/$$ {SYNC}/seen"]
    container.files["opt/app/inspect"] = program("\n".join(lines))

    container.env.append(variable("B", dice.pick("b", "$(A)")))
    return {"exec": {"command": ["/opt/app/inspect", *dice.some(REFERENCES, 3)]}}


def exec_probe(dice: Dice, container: Container) -> None:
    container.fields[dice.pick("startupProbe", "readinessProbe", "livenessProbe")] = (
        inspection(dice, container) | AT_ONCE
    )
    container.ending += [f"await {SYNC}/seen", f"sed 's/^/probe: /' {SYNC}/seen"]


def start_hook(dice: Dice, container: Container) -> None:
    container.fields["lifecycle"] = {"postStart": inspection(dice, container)}
    # Probes run only after this hook has ended, so the container outlives it.
    container.fields["readinessProbe"] = shell(f": >{SYNC}/probed") | AT_ONCE
    container.ending += [f"await {SYNC}/probed", f"sed 's/^/hook: /' {SYNC}/seen"]


def stop_hook(dice: Dice, container: Container) -> None:
    hook = inspection(dice, container)
    hook = dice.pick(hook, hook, shell("exit 1"), {"exec": {"command": ["absent"]}}, {"sleep": {"seconds": 1}})
    container.fields["lifecycle"] = {"preStop": hook}
    container.image |= dice.maybe(0.5, StopSignal=["SIGUSR1", "USR1", "sigwinch", "10", "SIGRTMIN+3", "SIGTERM"])
    stop_when_ready(container, f"sed 's/^/hook: /' {SYNC}/seen")


def stop_when_ready(container: Container, last_words: str) -> None:
    """A liveness probe fails once the container has set its traps."""
    container.fields["livenessProbe"] = shell(f"test ! -e {SYNC}/ready") | AT_ONCE
    traps = 'for signal in 10 15 28 37; do trap "echo signal $signal; last_words; exit 0" $signal; done'
    container.ending += [f"last_words() {{ {last_words}; }}", traps, f"touch {SYNC}/ready", "await /never"]


def http_hook(dice: Dice, container: Container) -> None:
    container.fields["lifecycle"] = {"preStop": serve(dice, container)}
    stop_when_ready(container, f"cat {SYNC}/requests")


def http_probe(dice: Dice, container: Container) -> None:
    container.fields["livenessProbe"] = serve(dice, container) | AT_ONCE
    container.ending.insert(0, f"trap 'echo probe failed; cat {SYNC}/requests; exit 0' TERM")
    container.ending += [f"await {SYNC}/third", "echo probe did not fail", f"cat {SYNC}/requests"]


def serve(dice: Dice, container: Container) -> Object:
    """Makes the container start a server before any liveness probe, and returns an action that asks it."""
    container.files["opt/app/reply"] = REPLY
    container.files["opt/app/answer"] = redirect(dice) if dice.chance(0.3) else answer(dice)
    container.files["opt/app/next"] = answer(dice)
    container.ending.append(f"nc -ll -p {PORT} -e /opt/app/reply >/dev/null &")

    port = dice.pick(PORT, "http")
    container.fields["ports"] = [{"name": "other", "containerPort": 9}, {"name": "http", "containerPort": PORT}]
    container.fields["startupProbe"] = {"tcpSocket": {"port": port}} | PATIENTLY

    headers = [{"name": name, "value": value} for name, value in dice.some(HEADERS, 3) if dice.chance(0.6)]
    return {"httpGet": {"port": port, "path": dice.choice(PATHS), "httpHeaders": headers}}


def answer(dice: Dice) -> str:
    framing, body = dice.choice(BODIES)
    headers = [header for header in dice.some(ANSWER_HEADERS, 2) if dice.chance(0.5)]
    head = "\r\n".join([dice.choice(STATUS_LINES), *headers, *framing, "", ""])
    return (head.replace("\r\n", "\n") if dice.chance(0.1) else head) + body


def redirect(dice: Dice) -> str:
    code = dice.pick(301, 302, 303, 307, 308, 300)
    return f"HTTP/1.1 {code} Moved\r\nLocation: {dice.choice(LOCATIONS)}\r\nContent-Length: 0\r\n\r\n"
