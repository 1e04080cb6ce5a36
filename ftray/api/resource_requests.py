"""Lets a program ask the autoscaler for capacity."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence

from ftray.api.entry import running_core
from ftray.api.strategies import rules_of_selector
from ftray.autoscaler.records import REQUEST_KEY, RequestedBundle, ResourceRequest, encode
from ftray.base.wire.placement import LabelRule
from ftray.exceptions import FtrayError
from ftray.gcs.state.commands import KvPut
from ftray.gcs.state.namespaces import AUTOSCALER
from ftray.owner.shell.gcs_queries import ask_gcs
from ftray.raylet.scheduling.resources import parse_resources

SHAPES_MAX = 1_000
COUNT_MAX = 10**9


def request_resources(
    num_cpus: int | None = None,
    bundles: Sequence[Mapping[str, float]] | None = None,
    bundle_label_selectors: Sequence[Mapping[str, str]] | None = None,
) -> None:
    """Keeps the cluster large enough for `num_cpus` CPUs and these `bundles`, whether or not they are in use.

    Each bundle, such as `{"GPU": 1}`, must fit on one node, whose labels match its entry of `bundle_label_selectors`.
    The request outlives the job, and is limited by `max_nodes`. The next call replaces it; one without arguments
    withdraws it. Returns without waiting for the nodes, and has no effect until the cluster has an autoscaler.

    Raises TypeError or ValueError for invalid arguments, and NotInitializedError.
    """
    value = encode(_request_of(num_cpus, bundles, bundle_label_selectors))
    core = running_core()
    result = ask_gcs(core, "request_resources()", core.gcs.command, KvPut(AUTOSCALER, REQUEST_KEY, value))
    if not result.ok:
        raise FtrayError(f"the GCS refused the request for resources: {result.message}")


def _request_of(num_cpus: object, bundles: object, selectors: object) -> ResourceRequest:
    counts: Counter[tuple[tuple[tuple[str, float], ...], tuple[LabelRule, ...]]] = Counter()
    if num_cpus is not None:
        if not isinstance(num_cpus, int) or isinstance(num_cpus, bool):
            raise TypeError(f"num_cpus must be an int, not {num_cpus!r:.80}")
        if not 0 <= num_cpus <= COUNT_MAX:
            raise ValueError(f"num_cpus must be from 0 to {COUNT_MAX}")
        counts[(("CPU", 1.0),), ()] = num_cpus
    bundles = _list_of("bundles", bundles)
    selectors = _list_of("bundle_label_selectors", selectors)
    if selectors and len(selectors) != len(bundles):
        raise ValueError(
            f"bundle_label_selectors has {len(selectors)} entries for {len(bundles)} bundles: give one for each bundle"
        )
    for index, bundle in enumerate(bundles):
        if not isinstance(bundle, Mapping):
            raise TypeError(f"bundles[{index}] must be a dict of resources, like {{'CPU': 1}}, not {bundle!r:.80}")
        custom = dict(bundle)
        try:
            amounts = parse_resources(custom.pop("CPU", 0), custom.pop("GPU", 0), custom.pop("memory", 0), custom)
        except (TypeError, ValueError) as error:
            raise type(error)(f"bundles[{index}]: {error}") from None
        rules = rules_of_selector(selectors[index], f"bundle_label_selectors[{index}]") if selectors else ()
        counts[tuple(sorted(amounts.items())), rules] += 1
        if len(counts) > SHAPES_MAX:
            raise ValueError(f"bundles has more than {SHAPES_MAX} different shapes: round their amounts")
    return ResourceRequest(
        tuple(RequestedBundle(dict(x), rules, count) for (x, rules), count in counts.items() if count)
    )


def _list_of(name: str, given: object) -> Sequence[object]:
    if given is not None and not isinstance(given, list | tuple):
        raise TypeError(f"{name} must be a list of dicts, not {given!r:.80}")
    return given or ()
