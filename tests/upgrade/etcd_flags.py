#!/usr/bin/env python3
"""Tests a rolling upgrade of clusters that an earlier release started under etcd's flags.

No call may fail while a majority is up. If the earlier release gossips, the members must switch to their peer URLs once
all of them are upgraded, and no sooner.

usage: tests/upgrade/etcd_flags.py OLD NEW [plain|kubeadm|learner|encrypted|added|removed|single]...
"""

import base64
import secrets
import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "support"))
from etcd_cluster import UNHEALTHY, Authority, Member, Refused, run, until
from etcd_load import Load
from harness import Command, Workspace
from namespaces import namespace_workspace, run_in_namespaces

CLUSTERS = ("plain", "kubeadm", "learner", "encrypted", "added", "removed", "single")
SWITCHED = "members now talk over their peer URLs"


def has_udp_sockets() -> bool:
    """Returns whether any process in this network namespace has a UDP socket."""
    return any(table.read_text().splitlines()[1:] for table in Path("/proc/net").glob("udp*"))


def has_switched(member: Member) -> bool:
    member.process.assert_running()
    return SWITCHED in member.process.log.read_text()


def stop(member: Member) -> None:
    code = member.process.stop()
    assert code == 0, f"{member.name} ended with code {code}"


def refusal(*command: str) -> str:
    """Runs a command that must fail, and returns its error."""
    try:
        run(*command)
    except Refused as error:
        return str(error)
    raise AssertionError(f"{command} succeeded")


class Upgrade:
    """The steps of one cluster's upgrade."""

    def __init__(self, work: Workspace, kind: str, old: str, new: str) -> None:
        self.kind, self.old, self.new = kind, [old, "etcd"], [new, "etcd"]
        authority = Authority(work.path) if kind == "kubeadm" else None
        flags = [] if kind == "kubeadm" else [f"--initial-cluster-token={kind}"]
        # An open cluster gets this setting before its upgrade, so the old release must accept it too.
        env = {} if authority else {"MOKV_INSECURE": "true"}
        if kind == "encrypted":
            key = work.path / "gossip.key"
            key.touch(0o600)
            key.write_bytes(base64.b64encode(secrets.token_bytes(32)))
            env["MOKV_ENCRYPT_KEY_FILE"] = str(key)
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

    def wait_until_listed(self, member: Member) -> None:
        """Waits until the old cluster lists the member as started."""
        first = self.members[0]

        def is_listed() -> bool:
            member.process.assert_running()
            names = {listed["peerURLs"][0]: listed.get("name") for listed in first.list_members()}
            # Release `17572ca` can drop an added member while it joins, and then distrusts its certificate.
            if member.authority and member.peer_url not in names:
                first.ctl("member", "add", member.name, f"--peer-urls={member.peer_url}", "--learner")
            return names.get(member.peer_url) == member.name

        until(f"{member.name} to join the old cluster", is_listed)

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
            self.wait_until_listed(member)
            # Releases that gossip promote learners by themselves, two at a time.
            if 0 < index < self.voter_count and not has_udp_sockets():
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
        used_gossip = has_udp_sockets()
        *others, last = self.members
        for member in others:
            self.restart(member, self.new)
        if others:
            self.restart(others[0], self.old)
            self.restart(others[0], self.new)
        if used_gossip:
            assert not any(map(has_switched, self.members)), f"a member switched while {last.name} was old"
        self.restart(last, self.new)
        if used_gossip:
            until(f"every member to log '{SWITCHED}'", lambda: all(map(has_switched, self.members)))
        until("every member to close its UDP socket", lambda: not has_udp_sockets())
        self.check("after the switch")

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
        assert not has_udp_sockets(), "a member has a UDP socket after a full restart"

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
        assert not has_udp_sockets(), "the added member has a UDP socket"


class UpgradeWithAdditions(Upgrade):
    """An upgrade during which three members are added and one is updated. They start and move after the switch."""

    def start_old_cluster(self) -> None:
        for member in self.members:
            member.peer_host = f"127.0.2.{member.number}"
        super().start_old_cluster()

    def upgrade_one_at_a_time(self) -> None:
        if not has_udp_sockets():
            super().upgrade_one_at_a_time()
            return
        first, second, last = self.members
        voter, learner, added_by_old = added = [Member(first.work, number, None) for number in (5, 6, 7)]
        voter.peer_port = added_by_old.peer_port = 2390
        self.restart(first, self.new)
        until("the list to show the real peer URLs", lambda: second.peer_url in first.ctl("member", "list"))
        endpoint, url = f"--endpoints={first.client_url}", f"http://{last.host}:2399"
        assert "finish the upgrade" in refusal("etcdctl", endpoint, "member", "add", "m9", f"--peer-urls={url}")
        assert "after the upgrade" in refusal(self.new[0], "member", "add", url, endpoint)
        ids = {
            voter: first.add(voter, self.members)["ID"],
            learner: first.add(learner, self.members, "--learner")["ID"],
            added_by_old: last.add(added_by_old, self.members, "--learner")["ID"],
        }
        first.ctl("member", "update", first.id_of(second), f"--peer-urls=http://{second.peer_host}:2390")
        # The first member restarts too, and must remember these changes.
        for member in (first, second, last):
            self.restart(member, self.new)
        # A member that restarts right after the switch must still log it.
        until("the switch", lambda: voter.peer_url in first.ctl("member", "list"))
        self.restart(first, self.new)
        until(f"every member to log '{SWITCHED}'", lambda: all(map(has_switched, self.members)))
        for member in added:
            member.start(self.new)
            member.wait_until_serving()
            self.expected[member.name] = ids[member], member is learner
        self.check("after the added members started")
        assert first.id_of(voter) == f"{ids[voter]:x}", "the voter is listed with its own peer port"
        second.peer_port = 2390
        self.restart(second, self.new)
        first.promote(added_by_old)
        self.members += added
        self.voters += [voter, added_by_old]


class UpgradeWithRemoval(Upgrade):
    """An upgrade during which an old leader removes one of three members. Two voters must remain afterwards."""

    def upgrade_one_at_a_time(self) -> None:
        if not has_udp_sockets():
            super().upgrade_one_at_a_time()
            return
        first, second, last = self.members
        self.restart(first, self.new)
        # Two members have no majority while one of them restarts.
        self.load.pause()
        leader_id = int(second.call("maintenance/status")["leader"])
        leader = next(member for member in self.members if self.expected[member.name][0] == leader_id)
        leader.ctl("move-leader", second.id_of(second))
        second.ctl("member", "remove", second.id_of(last), retry_on=[UNHEALTHY])
        until("the old leader to demote a voter", lambda: self.roles(second)[first.name][1])
        self.members, self.voters = [first, second], [first, second]
        del self.expected[last.name]
        stop(second)
        second.start(self.new)
        until(f"every member to log '{SWITCHED}'", lambda: all(map(has_switched, self.members)))
        self.load.use(*self.voters)
        self.check("after the switch")


def play(output: Path, old: str, new: str) -> None:
    with namespace_workspace(output) as work:
        steps = {"added": UpgradeWithAdditions, "removed": UpgradeWithRemoval}.get(output.name, Upgrade)
        upgrade = steps(work, output.name, old, new)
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
