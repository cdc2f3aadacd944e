"""Compares the answers of containerd and Phalanx. Each intended difference is a rule that adjusts containerd's side."""

import difflib
from collections.abc import Callable
from dataclasses import replace

from .answers import Answer, Exchange, in_order
from .cases import TAG, Case, Trouble
from .images import Shape
from .server import UNREACHABLE

# Takes the answers of containerd and of Phalanx, and returns the one to expect.
Rule = Callable[[Case, Answer, Answer], Answer]


def one_login(case: Case, expected: Answer, _: Answer) -> Answer:
    """containerd forgets its token once it has resolved the name, and is challenged again. Phalanx keeps it."""
    kept: list[Exchange] = []
    is_repeating = False
    for exchange in expected.exchanges:
        is_challenge = exchange.status == 401 and not exchange.credentials and not is_for_token(case, exchange)
        is_known = any(earlier.credentials for earlier in kept)
        is_repeating = (is_challenge and is_known) or (is_repeating and is_for_token(case, exchange))
        if not is_repeating:
            kept.append(exchange)
    return replace(expected, exchanges=kept)


def one_download(case: Case, expected: Answer, _: Answer) -> Answer:
    """If HEAD is not enough to resolve a name, containerd downloads the manifest twice. Registries count both."""
    top = {f"manifests/{TAG}", f"manifests/{case.image.top.name}"}
    kept: list[Exchange] = []
    is_downloaded = False
    for exchange in expected.exchanges:
        is_download = exchange.method == "GET" and exchange.target.partition("?")[0] in top
        if not (is_download and is_downloaded):
            kept.append(exchange)
        is_downloaded |= is_download and exchange.status == 200
    return replace(expected, exchanges=kept)


def digest_without_length(case: Case, expected: Answer, _: Answer) -> Answer:
    """If HEAD gives a digest but no length, containerd resolves the tag again by GET. Phalanx uses the digest."""
    if case.trouble != Trouble.NO_LENGTH:
        return expected

    by_digest = f"manifests/{case.image.top.name}"
    exchanges = [
        each._replace(target=each.target.replace(f"manifests/{TAG}", by_digest)) if each.method == "GET" else each
        for each in expected.exchanges
        if each.method != "GET" or not (case.is_cached and each.target.startswith("manifests/"))
    ]
    return replace(expected, exchanges=exchanges)


def reason_for_403(_: Case, expected: Answer, __: Answer) -> Answer:
    """The response to HEAD has no message. So Phalanx repeats a forbidden one as GET, as containerd 2 does."""
    last = expected.exchanges[-1]
    if (last.method, last.status) != ("HEAD", 403):
        return expected
    return replace(expected, exchanges=[*expected.exchanges, last._replace(method="GET")])


def one_source(case: Case, expected: Answer, found: Answer) -> Answer:
    """containerd tries the mirror and then the registry for each request, and Phalanx for the whole pull."""
    mirror = case.registry.mirror
    if not mirror:
        return expected

    first, *later = expected.exchanges
    if first.status == 404:
        return replace(expected, exchanges=[first, *(each for each in later if each.host != mirror)])

    at_mirror: list[Exchange] = []
    for exchange in expected.exchanges:
        if exchange.host == mirror:
            is_repeated = case.trouble == Trouble.HICCUP and exchange.status == 503
            at_mirror += [exchange, exchange._replace(status=200)] if is_repeated else [exchange]
    if expected.pulled:
        return replace(expected, exchanges=at_mirror)

    at_registry = [each for each in found.exchanges if each.host != mirror]
    return replace(expected, exchanges=in_order(at_mirror + at_registry, has_failed=True))


def manifests_are_not_blobs(_: Case, expected: Answer, __: Answer) -> Answer:
    """containerd also looks for a digest among the blobs, where it can only find something that is not an image."""
    kept = [each for each in expected.exchanges if each.method != "HEAD" or not each.target.startswith("blobs/")]
    return replace(expected, exchanges=kept)


def no_token_for_subdomains(_: Case, expected: Answer, __: Answer) -> Answer:
    """Go's HTTP client forwards `Authorization` to a subdomain. Phalanx never forwards it to another host."""
    exchanges = [each._replace(credentials="") if each.host == "cdn01.quay.io" else each for each in expected.exchanges]
    return replace(expected, exchanges=exchanges)


def failed_host(case: Case, expected: Answer, _: Answer) -> Answer:
    """containerd names the first host that it asked. Phalanx names the one whose response ended the pull."""
    if not expected.blamed or UNREACHABLE in expected.blamed:
        return expected
    return replace(expected, blamed=[expected.exchanges[-1].host])


def goes_on(case: Case, expected: Answer, found: Answer) -> Answer:
    """Phalanx goes on where containerd 1.7 gives up needlessly. Until then, their requests are the same.

    It repeats a request after a 503, recognizes a manifest by its content instead of its Content-Type, and renews a
    token even if the challenge does not say that it is invalid.
    """
    if expected.pulled:
        return expected

    def meets_trouble(exchange: Exchange) -> bool:
        match case.trouble:
            case Trouble.HICCUP:
                return exchange.status == 503
            case Trouble.GENERIC_TYPE:
                return exchange.status == 200 and exchange.target.startswith("manifests/")
            case Trouble.EARLY_EXPIRY | Trouble.LATE_EXPIRY if not case.registry.explains_challenges:
                return exchange.status == 200 and exchange.method == "GET" and exchange.target.endswith("manifest")
        return False

    shared = next((number + 1 for number, each in enumerate(expected.exchanges) if meets_trouble(each)), None)
    if shared is None:
        return expected

    config = "other-config" if case.shape == Shape.FOREIGN else "config"
    pulled = [] if case.shape == Shape.FOREIGN_INDEX else [case.image.top.name, config]
    return Answer(pulled, [], expected.exchanges[:shared] + found.exchanges[shared:])


def retries(_: Case, expected: Answer, found: Answer) -> Answer:
    """The clients repeat a failing request a different number of times, and only Phalanx waits in between."""
    is_same = list(dict.fromkeys(expected.exchanges)) == list(dict.fromkeys(found.exchanges))
    return replace(expected, exchanges=found.exchanges) if is_same and not expected.pulled else expected


RULES: list[Rule] = [
    one_login,
    one_download,
    digest_without_length,
    manifests_are_not_blobs,
    reason_for_403,
    one_source,
    no_token_for_subdomains,
    failed_host,
    goes_on,
    retries,
]


def compare(case: Case, expected: Answer, found: Answer) -> list[str]:
    """Returns the differences, with `-` for what was expected and `+` for what Phalanx did."""
    for rule in RULES:
        expected = rule(case, expected, found)

    # An error may name more hosts than containerd's, but only those that were asked.
    asked = {exchange.host for exchange in found.exchanges} | {UNREACHABLE}
    lines = []
    if expected.pulled != found.pulled or not set(expected.blamed) <= set(found.blamed) <= asked:
        lines += [f"- {expected.outcome}", f"+ {found.outcome}"]
    if expected.exchanges != found.exchanges:
        lines += difflib.ndiff(list(map(str, expected.exchanges)), list(map(str, found.exchanges)))

    # This also covers the requests that containerd did not get to.
    trusted = [each for each in found.exchanges if each.host == case.registry.host or is_for_token(case, each)]
    lines += [f"+ leaks credentials: {each}" for each in found.exchanges if each.credentials and each not in trusted]
    return [line for line in lines if not line.startswith("?")]


def is_for_token(case: Case, exchange: Exchange) -> bool:
    return f"https://{exchange.host}{exchange.target.partition('?')[0]}" == case.registry.realm
