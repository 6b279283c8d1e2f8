"""The cases of the comparison, and how the two programs differ in one of them.

A case is one job. In the first round its mock has three items, and in the second four.
"""

import json
from collections.abc import Iterator
from dataclasses import dataclass, field

from service import NEXT_PAGE, REVOKED, Service

PROMETHEUS, ISOBAR = PROGRAMS = ("Prometheus", "Isobar")
# A target is its labels before relabelling.
Targets = frozenset[frozenset[tuple[str, str]]]


@dataclass
class Case:
    service: type[Service]
    variant: str
    is_paged: bool = False
    # The fault of each round.
    faults: tuple[str, str] = ("", "")
    # The same case without faults.
    healthy: Case | None = None
    mocks: dict[str, Service] = field(default_factory=dict)
    # By program and round.
    targets: dict[tuple[str, int], Targets] = field(default_factory=dict)
    counted_failures: float = 0

    @property
    def name(self) -> str:
        first, second = self.faults
        scenario = "pages" if self.is_paged else "healthy"
        if first:
            scenario = f"failure of {first} from the start"
        elif second:
            scenario = second if second == REVOKED else f"failure of {second} later"
        return f"{self.service.mechanism} {self.variant}, {scenario}"

    def violations(self, round: int) -> Iterator[str]:
        """Yields what is wrong whatever Prometheus does."""
        fault, isobar = self.faults[round], self.mocks[ISOBAR]
        for program, mock in self.mocks.items():
            yield from (f"the mock rejected {program}'s {rejection}" for rejection in mock.rejections.copy())
            if not fault and not self.targets[program, round]:
                yield f"{program} has no targets"
        if not self.healthy:
            if round and self.targets[ISOBAR, 1] <= self.targets[ISOBAR, 0]:
                yield "Isobar has not found the new item"
        elif fault and not any(mock.faults_hit for mock in self.mocks.values()):
            yield "the fault did not happen"
        elif round and not self.targets[ISOBAR, 0] <= self.targets[ISOBAR, 1] and fault:
            yield "Isobar lost a target or a label"
        elif fault in ("", REVOKED) and self.outcome(ISOBAR, round) != "all":
            yield f"Isobar has {self.outcome(ISOBAR, round)}"
        elif fault and isobar.faults_hit and bool(self.counted_failures) == (fault == REVOKED):
            yield f"Isobar counted {self.counted_failures:g} failures"

    def differences(self, round: int) -> Iterator[str]:
        if self.healthy:
            theirs, ours = (self.outcome(program, round) for program in PROGRAMS)
            if theirs != ours:
                yield f"Prometheus has {theirs}, Isobar has {ours}"
            usual = self.healthy.mocks[ISOBAR].requests | self.mocks[PROMETHEUS].requests
            yield from (f"only with the fault, Isobar sends {request}" for request in self.mocks[ISOBAR].requests - usual)
            return
        for program, other in (PROGRAMS, PROGRAMS[::-1]):
            for request in self.mocks[program].requests - self.mocks[other].requests:
                yield f"only {program} sends {request}"
            others = self.targets[other, round] - self.targets[program, round]
            for target in self.targets[program, round] - self.targets[other, round]:
                address = ("__address__", dict(target)["__address__"])
                closest = min((t for t in others if address in t), key=lambda t: len(t ^ target), default=None)
                if closest is None:
                    yield f"only {program} has the target {address[1]}"
                else:
                    yield from (
                        f"only {program} has the label {name}={json.dumps(value)}" for name, value in target - closest
                    )

    def outcome(self, program: str, round: int) -> str:
        """Describes a program's targets by those that it has without the fault."""
        assert self.healthy
        targets, expected = self.targets[program, round], self.healthy.targets[program, round]
        if targets == expected:
            return "all"
        if not targets:
            return "none"
        if targets == self.healthy.targets[program, 0]:
            return "the old ones"
        return "some" if targets < expected else "other labels"


def cases_of(service: type[Service]) -> Iterator[Case]:
    for variant, kinds in service.variants.items():
        healthy = Case(service, variant)
        yield healthy
        for kind in kinds:
            yield Case(service, variant, faults=(kind, ""), healthy=healthy)
            if kind not in service.sent_once:
                yield Case(service, variant, faults=("", kind), healthy=healthy)
        if "sign-in" in kinds:
            yield Case(service, variant, faults=("", REVOKED), healthy=healthy)
        if service.has_pages and kinds:
            paged = Case(service, variant, is_paged=True)
            yield paged
            yield Case(service, variant, is_paged=True, faults=(NEXT_PAGE, ""), healthy=paged)
            # Kubernetes is watched, not listed again.
            if service.mechanism != "kubernetes":
                yield Case(service, variant, is_paged=True, faults=("", NEXT_PAGE), healthy=paged)
