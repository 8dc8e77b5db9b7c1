#!/usr/bin/env python3
"""Tests a rolling upgrade of clusters that an earlier release started under etcd's flags.

No call may fail while a majority is up, and the members keep their IDs and roles.

usage: tests/upgrade/etcd_flags.py OLD NEW [plain|kubeadm|learner|single]...
"""

import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "support"))
from etcd_cluster import Authority, Member, until
from etcd_load import Load
from harness import Command, Workspace
from namespaces import namespace_workspace, run_in_namespaces

CLUSTERS = ("plain", "kubeadm", "learner", "single")


def stop(member: Member) -> None:
    code = member.process.stop()
    assert code == 0, f"{member.name} ended with code {code}"


class Upgrade:
    """The steps of one cluster's upgrade."""

    def __init__(self, work: Workspace, kind: str, old: str, new: str) -> None:
        self.kind, self.old, self.new = kind, [old, "etcd"], [new, "etcd"]
        authority = Authority(work.path) if kind == "kubeadm" else None
        flags = [] if kind == "kubeadm" else [f"--initial-cluster-token={kind}"]
        env = {} if authority else {"MOKV_INSECURE": "true"}
        size, self.voter_count = {"learner": (2, 1), "single": (1, 1)}.get(kind, (3, 3))
        self.members = [Member(work, number + 1, authority, flags, env) for number in range(size)]
        self.late = Member(work, size + 1, authority, flags, env)
        self.voters = self.members[:1]
        self.load = Load(work)

    def roles(self, asked: Member) -> dict[str, tuple[int, bool]]:
        """Returns the ID of each started member and whether it is a learner, by name."""
        started = (member for member in asked.list_members() if "name" in member)
        return {member["name"]: (member["ID"], member.get("isLearner", False)) for member in started}

    def check(self, when: str) -> None:
        """Checks that no call has failed, no write is lost, and the members have their expected IDs and roles."""
        self.load.check()
        failures = self.load.failures
        assert not failures, f"{self.kind}: {len(failures)} calls failed {when}: {failures[:5]}"
        for voter in self.load.clients:
            roles = self.roles(voter)
            assert roles == self.expected, f"{self.kind}: {voter.name} lists {roles} {when}, not {self.expected}"

    def start_old_cluster(self) -> None:
        first = self.members[0]
        for index, member in enumerate(self.members):
            if self.kind not in ("kubeadm", "learner"):
                member.initial_members = self.members
                member.start(self.old)
                continue
            if member is not first:
                first.add(member, self.members[:index], "--learner")
            member.start(self.old)
            member.wait_until_serving(is_learner=member is not first)
            if 0 < index < self.voter_count:
                first.promote(member)

        def is_formed() -> bool:
            self.expected = self.roles(first)
            names = [name for name, (_, is_learner) in self.expected.items() if not is_learner]
            self.voters = [member for member in self.members if member.name in names]
            return (len(self.expected), len(self.voters)) == (len(self.members), self.voter_count)

        until(f"the old cluster to have {self.voter_count} voters", is_formed)
        self.load.use(*self.voters)
        self.check("before the upgrade")

    def restart(self, member: Member, server: Command) -> None:
        """Restarts a member with another binary. Meanwhile, the clients use only the other voters."""
        is_voter = member in self.voters
        if is_voter:
            self.load.avoid(member)
        stop(member)
        self.check(f"while {member.name} was down")
        member.start(server)
        member.wait_until_serving(is_learner=not is_voter)
        if is_voter:
            self.load.use(member)
        self.check(f"after {member.name} restarted as {server[0]}")

    def upgrade_one_at_a_time(self) -> None:
        *others, last = self.members
        for member in others:
            self.restart(member, self.new)
        if others:
            self.restart(others[0], self.old)
            self.restart(others[0], self.new)
        self.restart(last, self.new)

    def restart_all(self) -> None:
        self.load.pause()
        for member in self.members:
            stop(member)
        for member in self.members:
            member.start(self.new)
        for member in self.members:
            member.wait_until_serving(is_learner=member not in self.voters)
        self.load.use(*self.voters)
        self.check("after a full restart")

    def promote(self, learner: Member, member_id: int) -> None:
        first = self.voters[0]
        first.promote(learner)
        self.voters.append(learner)
        self.expected[learner.name] = member_id, False
        self.load.use(learner)
        until(f"{learner.name} to be listed", lambda: learner.name in self.roles(first))
        self.check(f"after {learner.name} was promoted")

    def promote_and_add(self) -> None:
        for member in self.members:
            member_id, is_learner = self.expected[member.name]
            if is_learner:
                self.promote(member, member_id)
        added = self.voters[0].add(self.late, self.members, "--learner")
        self.late.start(self.new)
        self.promote(self.late, added["ID"])


def play(output: Path, old: str, new: str) -> None:
    with namespace_workspace(output) as work:
        upgrade = Upgrade(work, output.name, old, new)
        for step in (
            upgrade.start_old_cluster,
            upgrade.upgrade_one_at_a_time,
            upgrade.restart_all,
            upgrade.promote_and_add,
        ):
            step()
            print(f"ok: {output.name}: {step.__name__} ({len(upgrade.load.acknowledged)} writes)", flush=True)


def main() -> None:
    match sys.argv[1:]:
        case ["--inside", output, old, new]:
            play(Path(output), old, new)
        case [old, new, *kinds] if set(kinds) <= set(CLUSTERS):
            # One cluster at a time, because busy cores cause elections, which fail changes of the membership.
            for kind in kinds or CLUSTERS:
                with run_in_namespaces({kind: [Path(old).absolute(), Path(new).absolute()]}):
                    print(f"ok: {kind}: no call failed", flush=True)
        case _:
            sys.exit(__doc__)


if __name__ == "__main__":
    main()
