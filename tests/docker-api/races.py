"""Checks that exactly one of several simultaneous updates with the same version succeeds, and that it is the stored one."""

from concurrent.futures import ThreadPoolExecutor

import docker

CLIENTS = [docker.from_env().api for _ in range(4)]
ROUNDS = 10


def race(path, round_number):
    url = f"{CLIENTS[0].base_url}/{path}"
    before = CLIENTS[0].get(url).json()

    def update(number):
        labels = {"writer": f"{round_number}-{number}"}
        response = CLIENTS[number].post(
            f"{url}/update", params={"version": before["Version"]["Index"]}, json=before["Spec"] | {"Labels": labels}
        )
        assert response.ok or "out of sequence" in response.text, response.text
        return response.ok and labels

    with ThreadPoolExecutor(len(CLIENTS)) as pool:
        accepted = [labels for labels in pool.map(update, range(len(CLIENTS))) if labels]
    assert accepted == [CLIENTS[0].get(url).json()["Spec"]["Labels"]], f"{path}: accepted {accepted}"


CLIENTS[0].create_secret("raced", "value")
CLIENTS[0].create_config("raced", "value")
for raced in ["secrets/raced", "configs/raced", "nodes/worker-1"]:
    for each_round in range(ROUNDS):
        race(raced, each_round)
CLIENTS[0].remove_secret("raced")
CLIENTS[0].remove_config("raced")
