"""Judges the times of the two sizes, and prints them with the worst first."""

from dataclasses import dataclass

from timing import Row, Timing

FACTOR = 10
# How many times as long the large size may take, if a row's work grows with the size and if it does not.
GROWTH_MAX = 15
FIXED_GROWTH_MAX = 3
# Nobody notices a smaller difference, and noise can cause it.
NOTICED_SECONDS = 0.05


@dataclass(frozen=True)
class Result:
    row: Row
    usual: Timing
    large: Timing

    @property
    def growth(self) -> float:
        growth: float = self.large.own.seconds / self.usual.own.seconds
        return growth

    @property
    def grows_too_fast(self) -> bool:
        limit = GROWTH_MAX if self.row.grows else FIXED_GROWTH_MAX
        return bool(self.large.own.seconds > limit * self.usual.own.seconds + NOTICED_SECONDS)

    @property
    def ratios(self) -> list[float]:
        """The peer's time at the usual size, then its time and its CPU time at the large one, each divided by ours."""
        usual, large = self.usual, self.large
        if not (usual.peer and large.peer):
            return []
        by_time = [usual.peer.seconds / usual.own.seconds, large.peer.seconds / large.own.seconds]
        return [*by_time, large.peer.cpu_seconds / large.own.cpu_seconds]


def table(results: list[Result]) -> str:
    def rank(result: Result) -> tuple[bool, float, float]:
        return not result.grows_too_fast, min(result.ratios, default=float("inf")), -result.large.own.seconds

    lines = [
        "| | Usual | Ten times | Growth | Against the peer: usual | Ten times | By the client's CPU |",
        "|---|--:|--:|--:|--:|--:|--:|",
    ]
    for result in sorted(results, key=rank):
        name = "`" + result.row.name.replace("|", "\\|") + "`"
        times = [f"{timing.own.seconds * 1000:,.0f} ms" for timing in (result.usual, result.large)]
        growth = f"{result.growth:.1f}{' TOO FAST' if result.grows_too_fast else ''}"
        ratios = [f"{ratio:.2f}" for ratio in result.ratios] or ["", "", ""]
        lines.append(f"| {' | '.join([name, *times, growth, *ratios])} |")
    return "\n".join(lines)
