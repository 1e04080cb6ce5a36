"""Each declared query has a handler, keeps its released form on the wire, and refuses arguments of a wrong type."""

from __future__ import annotations

import msgspec
import pytest
from support.simulation import simulated

import ftray
from ftray.api.context import ask_node, ask_raylet
from ftray.exceptions import FtrayError
from ftray.raylet.admin.driver_notices import Delivery
from ftray.raylet.admin.spill_hints import SpilledForOwner
from ftray.waits.facts import FactsWanted, ProcessFactsWanted
from ftray.waits.notices import Notice, Spilled
from ftray.wire import head_queries, node_queries, process_queries
from ftray.wire.queries import TypedQuery
from ftray.wire.releases import is_older_than_previous
from ftray.worker.assembly import introspector
from ftray.worker.core import get_core


def declared_in(module):
    classes = [each for each in vars(module).values() if isinstance(each, type) and issubclass(each, TypedQuery)]
    return [kind for kind in classes if kind.__module__ == module.__name__]


OF_NODES = [*declared_in(node_queries), FactsWanted, Delivery, SpilledForOwner]
OF_PROCESSES = [*declared_in(process_queries), ProcessFactsWanted, Notice, Spilled]

NODE_FORMS = """
actor_states
announce_stop
archive_feed samples=0 logs={}
archive_files node_ids glob='*'
archive_read node_id file
archive_samples node_ids window_s stride
autoscaler
cancel task_id force=False pid=None
drain deadline_s reason='by request' only_lossless=False
drain_deadline
drain_watch
job_cost job_id
job_file_read owner copy path offset
job_files owner paths=()
job_files_delete owner
job_log_delete names
job_log_offer logs
job_log_read name offset
job_log_write name offset data
log_read file lines=None offset=0 cursor=None size_bytes_max=None
logs glob='*'
memory limit=1000 prefix='' inline=True pid=None
metrics
node
notice driver_id notice
object_copies object_ids
peers
pending limit=1000 pid=None
process_usage job_ids=[] kind='' ids=None task_ids=[] reporters=[] limit=0 sort='private_memory_bytes' functions=False
profile ids duration_s rate_hz idle
record_history batch
relay endpoint what arguments timeout_s connect_timeout_s
release
replicate
resources asker='' per_node=False
runtime_envs
spilled owner object_ids node_id capacity_bytes
stack pid=None ids=None job_ids=[]
start_times
status gcs=True
stop
stop_job job_ids grace_s drivers=False submitted=False
stores ask=[]
task_attempts task_id
task_stream window_s period=None job_ids=[]
tasks filters=[] limit=0 prefix='' job_id=''
timeline limit=1000 pid=None
token_step record=b''
usage node_types
utilization window_s stride=0
wait_facts processes={} resources=False everyone=False task_ids=[]
"""
HEAD_FORMS = """
add endpoint replaces=''
heads
remove endpoint
transfer to=''
"""
PROCESS_FORMS = """
allow_profiling
cancel task_id force=False
events limit=1000
idle
notice text kind keys
pending limit=1000
references limit=1000 prefix='' inline=True
running
settle
spans since_s
spilled owner object_ids node_id capacity_bytes
stack limit=1000
tasks filters=[] limit=0 prefix=''
usage
wait_facts task_ids samples
"""


def form_of(kind):
    """A query's name, and the names and defaults of its arguments. Other releases rely on all of these."""
    words = [kind.what]
    for field in msgspec.structs.fields(kind):
        default = field.default if field.default_factory is msgspec.NODEFAULT else field.default_factory()
        words.append(field.encode_name if field.required else f"{field.encode_name}={default!r}")
    return " ".join(words)


@pytest.mark.parametrize(
    ("kinds", "forms"),
    [(OF_NODES, NODE_FORMS), (declared_in(head_queries), HEAD_FORMS), (OF_PROCESSES, PROCESS_FORMS)],
    ids=["nodes", "heads", "processes"],
)
def test_names_and_defaults_do_not_change(kinds, forms):
    assert sorted(map(form_of, kinds)) == forms.strip().splitlines()


def test_bytes_travel_as_the_previous_release_sends_them():
    assert node_queries.WriteJobLog("a", 0, b"\n").wire_arguments() == {"name": "a", "offset": 0, "data": "Cg=="}
    copies = node_queries.GetObjectCopies([b"\xff"])
    assert node_queries.Relay.of("tcp:a:1", copies, 1.0, 1.0).wire_arguments()["arguments"] == {"object_ids": [b"\xff"]}


def wrong_arguments(kind):
    """For each argument, a value that no declaration accepts. The first wrong one is reported before a missing one."""
    for field in msgspec.structs.fields(kind):
        yield {field.encode_name: [[None]]}


@simulated(nodes=0)
def test_a_node_has_a_handler_for_each_query_and_refuses_wrong_arguments(cluster):
    head = cluster.world.cluster.heads[0]
    with pytest.raises(FtrayError, match="unknown query 'weather'") as refusal:
        cluster.query(head, "weather")
    assert sorted(str(refusal.value).partition("use one of ")[2].split(", ")) == sorted(x.what for x in OF_NODES)
    assert not is_older_than_previous(str(refusal.value))
    for kind in OF_NODES:
        for arguments in wrong_arguments(kind):
            expected = rf"invalid arguments of {kind.what}: .*\$\.{next(iter(arguments))}"
            with pytest.raises(FtrayError, match=expected):
                ask_raylet(kind.what, **arguments)
    for query in (node_queries.StartDrain(float("nan")), node_queries.GetJobCost("no id")):
        with pytest.raises(FtrayError, match=f"invalid arguments of {query.what}"):
            ask_node(query)
    assert ftray.get(ftray.remote(lambda: 1).options(num_cpus=0).remote()) == 1


@simulated(nodes=0)
def test_a_process_has_a_handler_for_each_query_and_refuses_wrong_arguments(cluster):
    core = get_core()
    with core.runtime.lock:
        with pytest.raises(ValueError, match="unknown query 'weather'") as refusal:
            introspector(core).answer("weather", {})
        kinds = declared_in(process_queries)
        assert str(refusal.value).partition("use one of ")[2].split(", ") == sorted(kind.what for kind in kinds)
        for kind in kinds:
            for arguments in wrong_arguments(kind):
                with pytest.raises(ValueError, match=f"invalid arguments of {kind.what}"):
                    introspector(core).answer(kind.what, arguments)


@simulated(nodes=0)
def test_a_node_that_cannot_load_its_handlers_refuses_the_query_and_tries_again(cluster):
    errors = [OSError("Too many open files")]

    def register():
        if errors:
            raise errors.pop()

    head = cluster.world.cluster.heads[0]
    head.node.raylet.query_server.register_later(register)
    with pytest.raises(FtrayError, match="cannot load the code that answers queries"):
        cluster.query(head, "release")
    assert cluster.query(head, "release")["previous"]
