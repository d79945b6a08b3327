"""The example's cloud with a lasting trouble, which the name of each pool selects."""

import sys
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[4] / "examples/provider"))
import provider

Json = dict[str, Any]
NEVER_JOINS = 'read -r go || exit; while [ -e "$3" ]; do sleep 1; done'
# The VM stops a few seconds after it has joined.
STOPS_EARLY = provider.BOOT.replace("exec ", "exec timeout --signal KILL 2 ")


class TroubledCloud(provider.Cloud):
    def describe(self, request: Json) -> Json:
        if request["shape"] == "gpu":
            return {**provider.SHAPES["small"], "gpus": 2, "gpu_model": "h100"}
        return dict(provider.SHAPES["small"])

    def create(self, request: Json) -> Json:
        vm = self.path(request)
        if not vm.exists():
            vm.mkdir(parents=True)
            with (self.root / "orders").open("a") as orders:
                print(
                    request["pool"],
                    request["shape"],
                    request["zone"],
                    request["capacity"],
                    file=orders,
                )
            number = len((self.root / "orders").read_text().splitlines())
            (vm / "boot").write_text(boot_script(request, number))
        return dict(super().create(request))

    def get(self, request: Json) -> Json:
        state = dict(super().get(request))
        if state["state"] == "stopped":
            state["reclaimed"] = request["name"].startswith("reclaims")
        return state

    def boot_script(self, vm: Path) -> str:
        return (vm / "boot").read_text()


def boot_script(request: Json, number: int) -> str:
    pool = request["pool"]
    if pool == "hangs" and number % 4 == 0:
        return NEVER_JOINS
    if pool == "stops" or (pool == "reclaims" and request["capacity"] == "spot"):
        return str(STOPS_EARLY)
    return str(provider.BOOT)


if __name__ == "__main__":
    provider.Cloud = TroubledCloud
    provider.main()
