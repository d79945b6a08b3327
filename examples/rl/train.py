"""Trains a policy for a bandit with REINFORCE, on rollouts from the inference server."""

import json
import math
import sys
import urllib.request
from pathlib import Path

REWARDS = [0.1, 0.4, 1.0, 0.2]
ROLLOUTS_PER_UPDATE = 32
UPDATES = 40
LEARNING_RATE = 2.0


def post(url: str, request: object) -> list[int]:
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(url, json.dumps(request).encode(), timeout=30) as response:
        actions: list[int] = json.load(response)
        return actions


def main() -> None:
    server_url = sys.argv[1]
    logits = [0.0] * len(REWARDS)
    for update in range(1, UPDATES + 1):
        post(f"{server_url}/weights", {"logits": logits})
        actions = post(f"{server_url}/sample", {"count": ROLLOUTS_PER_UPDATE})
        mean_reward = sum(REWARDS[action] for action in actions) / len(actions)
        for action in actions:
            logits[action] += LEARNING_RATE * (REWARDS[action] - mean_reward) / len(actions)
        if update % 10 == 0:
            print(f"update {update}: mean reward {mean_reward:.2f}")
    best_action = logits.index(max(logits))
    probability = math.exp(logits[best_action]) / sum(map(math.exp, logits))
    print(f"the policy chooses action {best_action} with probability {probability:.2f}")
    Path("policy.json").write_text(json.dumps({"logits": logits}))


if __name__ == "__main__":
    main()
