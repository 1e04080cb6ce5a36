"""The planner of library servers, against a model of the processes that its effects start and stop."""

from __future__ import annotations

from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule
from support.plugins.hypothesis_profiles import sequences

from ftray.base.preload.planner import DEFER_MS, PAUSE_MS, Load, Phase, Planner, Profile, Work

SERVERS_MAX = 2
IDLE_MS = 60_000
BYTES_MAX = 100
preloaded = st.sampled_from([(), (), ("named",)])
profiles = st.builds(Profile, st.sampled_from(["", "other"]), st.just(()), st.sampled_from([b"a", b"b"]), preloaded)
modules = st.lists(st.sampled_from(["numpy", "numpy.random", "torch", "polars", "named"]), max_size=3).map(tuple)
works = st.builds(Work, st.sampled_from([b"a", b"b"]), st.sampled_from("fg"), st.booleans(), st.just(()) | modules)


class Servers(RuleBasedStateMachine):
    def __init__(self):
        super().__init__()
        self.planner = Planner(SERVERS_MAX, IDLE_MS)
        self.now_ms = 0.0
        self.profiles = {}
        self.modules = {}
        self.sizes = {}
        self.latest = {}
        self.learned = set()
        self.loading = set()
        self.started = set()
        self.barred = set()
        self.unsafe = set()

    @invariant()
    def run_effects(self):
        effects, self.planner.effects = self.planner.effects, []
        for effect in effects:
            if not isinstance(effect, Load):
                self.forget(effect.server_id)
                continue
            server_id, profile, asked = effect
            assert server_id in self.profiles or server_id not in self.started, "an id is never reused"
            assert server_id not in self.loading and asked
            assert "polars" not in asked and not {(profile, name) for name in asked} & self.unsafe
            assert self.profiles.setdefault(server_id, profile) == profile
            assert self.modules.setdefault(server_id, set()).isdisjoint(asked)
            self.modules[server_id].update(asked)
            self.loading.add(server_id)
            self.latest[server_id] = asked
            self.started.add(server_id)
            assert len(set(self.profiles.values())) == len(self.profiles) <= SERVERS_MAX
        assert {server.server_id for server in self.planner.running()} == set(self.profiles)
        assert sum(self.sizes.values()) <= BYTES_MAX

    def forget(self, server_id):
        del self.profiles[server_id], self.modules[server_id]
        self.sizes.pop(server_id, None)
        self.loading.discard(server_id)

    @rule(profile=profiles, work=works, imported=modules, is_gone=st.booleans())
    def a_worker_imports(self, profile, work, imported, is_gone):
        self.planner.learn(work.job_id, work.code, imported)
        self.learned.update((work.job_id, work.code, name) for name in imported)
        self.planner.want(profile, imported, self.now_ms)
        if is_gone:
            self.planner.on_importer_gone(profile, work, self.now_ms)

    @rule(work=works)
    def a_worker_finds_a_mismatch(self, work):
        self.planner.bar(work)
        self.barred.add((work.job_id, work.is_actor and work.code))

    @rule(profile=profiles, work=works)
    def a_worker_is_needed(self, profile, work):
        if not self.planner.would_serve(profile, work, self.now_ms):
            return
        assert (work.job_id, work.is_actor and work.code) not in self.barred
        server_id = self.planner.server_for(profile, work, self.now_ms)
        self.run_effects()
        assert not server_id or self.profiles[server_id] == profile
        assert work.is_actor or work.named or server_id not in self.loading, "a task never waits unasked"
        if server_id in self.loading and "torch" in self.latest[server_id]:
            assert "torch" in work.named or (work.job_id, work.code, "torch") in self.learned

    @precondition(lambda self: self.loading)
    @rule(data=st.data(), size=st.integers(1, BYTES_MAX + 10))
    def an_import_ends(self, data, size):
        server_id = data.draw(st.sampled_from(sorted(self.loading)))
        self.loading.remove(server_id)
        self.sizes[server_id] = size
        self.planner.on_loaded(server_id, (), size, self.now_ms, BYTES_MAX)

    @precondition(lambda self: self.started)
    @rule(data=st.data(), unsafe=st.sampled_from(["", "torch"]))
    def a_server_ends(self, data, unsafe):
        server_id = data.draw(st.sampled_from(sorted(self.started)))  # The report of a stopped one comes late.
        if server_id in self.profiles:
            self.unsafe.add((self.profiles[server_id], unsafe))
            self.forget(server_id)
        self.planner.on_gone(server_id, unsafe, False, self.now_ms)

    @rule()
    def memory_is_short(self):
        assert self.planner.free_memory(self.now_ms) == bool(self.profiles)
        self.run_effects()
        assert not self.profiles

    @rule(passed_ms=st.sampled_from([1, DEFER_MS, IDLE_MS]), has_free_cpu=st.booleans())
    def time_passes(self, passed_ms, has_free_cpu):
        self.now_ms += passed_ms
        self.planner.expire((), self.now_ms)
        self.planner.advance(self.now_ms, has_free_cpu)

    def teardown(self):
        self.time_passes(IDLE_MS + PAUSE_MS.longest, True)
        assert not self.planner.running()


TestServers = Servers.TestCase
TestServers.settings = sequences()
PROFILE = Profile("", (), b"")
ACTOR = Work(b"a", "f", True)


def test_an_import_waits_for_a_free_cpu_but_not_for_ever():
    planner = Planner(SERVERS_MAX, IDLE_MS)
    server = planner.want(PROFILE, ["numpy"], 0)
    planner.advance(DEFER_MS - 1, False)
    assert server.phase is Phase.STOPPED and planner.is_waiting_for_cpu(DEFER_MS - 1)
    planner.advance(DEFER_MS, False)
    assert server.phase is Phase.LOADING


def test_a_job_that_imports_nothing_gets_ordinary_workers():
    planner = Planner(SERVERS_MAX, IDLE_MS)
    planner.learn(ACTOR.job_id, ACTOR.code, ["numpy"])
    planner.on_loaded(planner.server_for(PROFILE, ACTOR, 0), (), 1, 0, BYTES_MAX)
    assert planner.would_serve(PROFILE, Work(b"a", "other", True), 0)
    assert planner.would_serve(PROFILE, Work(b"b", "f", True), 0)
    assert not planner.would_serve(PROFILE, Work(b"b", "other", True), 0)


def test_a_server_is_not_idle_while_it_imports():
    planner = Planner(SERVERS_MAX, IDLE_MS)
    server = planner.want(PROFILE, ["numpy"], 0, at_once=True)
    planner.expire((), IDLE_MS)
    planner.on_loaded(server.server_id, (), 1, IDLE_MS, BYTES_MAX)
    planner.expire((), 2 * IDLE_MS - 1)
    assert planner.running()


def test_a_server_stays_while_a_worker_may_need_replacing():
    planner = Planner(SERVERS_MAX, IDLE_MS)
    planner.want(PROFILE, ["numpy"], 0, at_once=True)
    planner.expire([PROFILE], 10 * IDLE_MS)
    assert planner.running()


def test_an_actor_waits_only_for_libraries_that_it_needs():
    planner = Planner(SERVERS_MAX, IDLE_MS)
    imports = {"trainer": ["torch"], "table": ["pandas"], "queue": []}
    for code, names in imports.items():
        planner.learn(b"a", code, names)
    planner.want(PROFILE, ["torch", "numpy.random"], 0, at_once=True)
    assert [code for code in imports if planner.would_serve(PROFILE, Work(b"a", code, True), 0)] == ["trainer"]
    assert [code for code in imports if planner.server_for(PROFILE, Work(b"a", code, True), 0)] == ["trainer"]


def test_servers_do_not_take_turns_when_each_worker_has_variables_of_its_own():
    planner = Planner(1, IDLE_MS)
    ranks = [Profile("", (), bytes([rank])) for rank in range(3)]
    for profile in ranks:
        planner.want(profile, ["numpy"], 0)
    planner.advance(0, True)
    planner.on_loaded(1, (), 1, 1, BYTES_MAX)
    planner.expire(ranks, IDLE_MS)
    planner.advance(IDLE_MS, True)
    assert len(planner.effects) == 1
