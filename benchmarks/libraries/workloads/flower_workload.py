"""Flower: federated averaging of a linear model in `run_simulation`, or with the argument `legacy` in
`start_simulation`. The model must be that of a plain loop over the clients that replied in each round."""

from __future__ import annotations

import sys
from typing import Any

import numpy as np
from flwr.client import ClientApp, NumPyClient
from flwr.common import Context, ndarrays_to_parameters, parameters_to_ndarrays
from flwr.server import ServerApp, ServerAppComponents, ServerConfig
from flwr.server.strategy import FedAvg
from flwr.simulation import run_simulation, start_simulation
from probe import Probe

CLIENTS = 12
STEPS = 4
"""Flower's rounds in each of the probe's."""
SHAPE = (400, 250)

probe = Probe()


def trained(weights: Any, client: int) -> Any:
    x = np.random.default_rng(client).normal(size=(64, SHAPE[0]))
    return weights - 0.001 * x.T @ (x @ weights - x[:, : SHAPE[1]])


class Client(NumPyClient):  # type: ignore[misc]
    def __init__(self, index: int) -> None:
        self.index = index

    def fit(self, parameters: Any, config: Any) -> Any:
        probe.visit(may_die=config["round"] > 1)
        return [trained(parameters[0], self.index)], 64, {"client": self.index}


class Recording(FedAvg):  # type: ignore[misc]
    def __init__(self) -> None:
        start = ndarrays_to_parameters([np.zeros(SHAPE)])
        super().__init__(
            fraction_evaluate=0,
            min_fit_clients=CLIENTS,
            min_available_clients=CLIENTS,
            initial_parameters=start,
            on_fit_config_fn=lambda number: {"round": number},
        )
        self.replied: list[list[int]] = []

    def configure_fit(self, server_round: int, parameters: Any, client_manager: Any) -> Any:
        if server_round % STEPS == 1:
            probe.begin()
        return super().configure_fit(server_round, parameters, client_manager)

    def aggregate_fit(self, server_round: int, results: Any, failures: Any) -> Any:
        self.replied.append([result.metrics["client"] for _, result in results])
        parameters, metrics = super().aggregate_fit(server_round, results, failures)
        if parameters is not None:
            [self.weights] = parameters_to_ndarrays(parameters)
        if server_round % STEPS == 0:
            probe.end()
        return parameters, metrics


def client_of(context: Context) -> Any:
    return Client(int(context.node_config["partition-id"])).to_client()


strategy = Recording()
config = ServerConfig(num_rounds=STEPS * probe.rounds)
resources = {"num_cpus": 1, "num_gpus": 0.0}
if sys.argv[1:] == ["legacy"]:
    start_simulation(
        client_fn=client_of, num_clients=CLIENTS, strategy=strategy, config=config, client_resources=resources
    )
else:
    server = ServerApp(server_fn=lambda context: ServerAppComponents(strategy=strategy, config=config))
    run_simulation(server, ClientApp(client_of), CLIENTS, backend_config={"client_resources": resources})

counts = [len(clients) for clients in strategy.replied]
assert len(counts) == config.num_rounds
assert counts[0] == CLIENTS and counts[-1] > 0 if probe.faulty else set(counts) == {CLIENTS}, counts
expected = np.zeros(SHAPE)
for clients in filter(None, strategy.replied):
    expected = np.mean([trained(expected, client) for client in clients], axis=0)
np.testing.assert_allclose(strategy.weights, expected, atol=1e-9)
