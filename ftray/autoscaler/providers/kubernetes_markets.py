"""What a pod's selector, node affinity and tolerations say about its machine: the market, the zone and the notice.

Nothing here does I/O. A pod cannot read its machine's labels without a cluster-wide permission, so they are inferred.

Rule: a pod that may be on a spot machine counts as spot. It counts as on demand only if it can be nowhere else.
"""

from __future__ import annotations

from typing import Any

from ftray.base.wire.domains import MARKET_LABEL, ON_DEMAND, SPOT, ZONE_LABEL, market_of

NOTICES_S = {
    "cloud.google.com/gke-spot": 15,
    "cloud.google.com/gke-preemptible": 15,
    "cloud.google.com/gke-provisioning": 15,
    "kubernetes.azure.com/scalesetpriority": 30,
    "karpenter.sh/capacity-type": 30,  # Karpenter also runs on Azure.
    "eks.amazonaws.com/capacityType": 120,
}
"""The labels that name a machine's market, each with the time that a pod gets when a spot machine is taken away."""
_ONLY_ON_SPOT = (
    "cloud.google.com/gke-spot",
    "cloud.google.com/gke-preemptible",
    "kubernetes.azure.com/scalesetpriority",
)
_ZONE_KEY = "topology.kubernetes.io/zone"

Json = dict[str, Any]


def at(value: Any, *keys: str) -> Any:
    """Looks up a nested key. Returns None where a template has put something other than a table."""
    for key in keys:
        value = value.get(key) if isinstance(value, dict) else None
    return value


def labels_of(spec: Json) -> dict[str, str]:
    """The market type and the zone of a pod's node, as far as they are known."""
    terms = _required_terms(spec)
    labels = {}
    if all(any(map(_requires_on_demand, term)) for term in terms):
        labels[MARKET_LABEL] = ON_DEMAND
    elif _spot_keys(spec):
        labels[MARKET_LABEL] = SPOT
    zones = set(map(_only_zone, terms))
    if len(zones) == 1 and (zone := zones.pop()):
        labels[ZONE_LABEL] = zone
    return labels


def notice_s(spec: Json) -> int:
    """The notice for a pod on a spot machine. It is the shortest of all if the pod names no cloud."""
    return min(NOTICES_S[key] for key in _spot_keys(spec) or NOTICES_S)


def _list_at(value: Any, *keys: str) -> list[Any]:
    found = at(value, *keys)
    return found if isinstance(found, list) else []


def _required_terms(spec: Json) -> list[list[Any]]:
    """The alternatives for the machine. Each is a list of expressions that must all hold."""
    selected = [
        {"key": key, "operator": "In", "values": [value]}
        for key in (*NOTICES_S, _ZONE_KEY)
        if (value := at(spec, "nodeSelector", key))
    ]
    required = at(spec, "affinity", "nodeAffinity", "requiredDuringSchedulingIgnoredDuringExecution")
    return [selected + _list_at(term, "matchExpressions") for term in _list_at(required, "nodeSelectorTerms") or [{}]]


def _spot_keys(spec: Json) -> list[str]:
    """The labels by which the pod requires, prefers or tolerates a spot machine."""
    expressions = [each for term in _required_terms(spec) for each in term]
    for preferred in _list_at(spec, "affinity", "nodeAffinity", "preferredDuringSchedulingIgnoredDuringExecution"):
        expressions += _list_at(preferred, "preference", "matchExpressions")
    for toleration in _list_at(spec, "tolerations"):
        values = [at(toleration, "value") or SPOT]
        expressions.append({"key": at(toleration, "key"), "operator": "In", "values": values})
    return [each["key"] for each in expressions if _admits_spot(each)]


def _markets(expression: Any) -> set[str]:
    """The markets that an expression's values name."""
    if str(at(expression, "key")) not in NOTICES_S:
        return set()
    values = map(str, _list_at(expression, "values"))
    return {SPOT if value == "true" else market_of({MARKET_LABEL: value}) for value in values}


def _admits_spot(expression: Any) -> bool:
    match at(expression, "operator"):
        case "In":
            return SPOT in _markets(expression)
        case "NotIn":
            return _markets(expression) == {ON_DEMAND}
        case "Exists":
            return at(expression, "key") in _ONLY_ON_SPOT
    return False


def _requires_on_demand(expression: Any) -> bool:
    return at(expression, "operator") == "In" and _markets(expression) == {ON_DEMAND}


def _only_zone(term: list[Any]) -> str:
    for expression in term:
        values = _list_at(expression, "values")
        if at(expression, "key") == _ZONE_KEY and at(expression, "operator") == "In" and len(values) == 1:
            return str(values[0])
    return ""
