"""Answers questions with Ray Serve, while a replica, a node and all heads in turn are killed.

ftray run serve_model.py
"""

import os
import signal
import threading
import time
from collections import Counter

import ray
from encoder import Encoder
from ray import serve
from ray.cluster_utils import Cluster

ANSWERS = {
    "I cannot log in": "Reset your password on the account page.",
    "When does my package arrive?": "Delivery takes three to five days.",
    "I want my money back": "Refunds are paid within two weeks.",
}


@serve.deployment(num_replicas=2, max_replicas_per_node=1, health_check_period_s=1)
class Helpdesk:
    def __init__(self, answers):
        self.encoder = Encoder()
        self.answers = answers
        self.vectors = self.encoder.encode(answers)

    @serve.batch(max_batch_size=8, batch_wait_timeout_s=0.01)
    async def __call__(self, questions):
        best = (self.encoder.encode(questions) @ self.vectors.T).argmax(axis=1)
        return [self.answers[index] for index in best]


def ask(handle, counts, ended):
    while not ended.wait(0.05):
        for question, expected in ANSWERS.items():
            try:
                counts["right" if handle.remote(question).result() == expected else "wrong"] += 1
            except ray.exceptions.RayActorError:  # Serve does not repeat a request whose replica dies while running it.
                counts["lost"] += 1


def replicas():
    return ray.util.state.list_actors(
        filters=[("class_name", "=", "ServeReplica:default:Helpdesk"), ("state", "=", "ALIVE")]
    )


def wait_until_replaced(victim):
    while True:
        states = serve.status().applications["default"].deployments["Helpdesk"].replica_states
        if states == {"RUNNING": 2} and len({each.pid for each in replicas()} - {victim.pid}) == 2:
            return
        time.sleep(0.5)


def main():
    with Cluster(heads=3, nodes=2, num_cpus=1, head_num_cpus=0) as cluster:
        ray.init(address=cluster.add_node(num_cpus=0).session_dir, log_to_driver=False)
        serve.start(proxy_location="Disabled")
        handle = serve.run(Helpdesk.bind(list(ANSWERS.values())))
        counts, ended = Counter(), threading.Event()
        client = threading.Thread(target=ask, args=(handle, counts, ended), daemon=True)
        client.start()

        victim = replicas()[0]
        os.kill(victim.pid, signal.SIGKILL)
        wait_until_replaced(victim)
        print("a replica was killed:", dict(counts))

        victim = replicas()[0]
        cluster.remove_node(next(x for x in cluster.nodes if x.node_id == victim.node_id), allow_graceful=False)
        cluster.add_node(num_cpus=1)
        wait_until_replaced(victim)
        print("a node was killed:", dict(counts))

        for index in range(3):
            cluster.kill_head(index)
            serve.status()  # waits for the controller, if it was on that head
            cluster.restart_head(index)
        print("each head was killed:", dict(counts))

        ended.set()
        client.join()
        assert counts["right"] and not counts["wrong"] and counts["lost"] <= 2
        print("no answer was wrong")


if __name__ == "__main__":
    main()
