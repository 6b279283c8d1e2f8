"""Prints the `config` object of an OCI image, from the last stage of a Dockerfile.

Usage: config.py DOCKERFILE [LABEL=VALUE...]
"""

import json
import shlex
import sys
from pathlib import Path
from typing import Any


def read_config(dockerfile: str, more_labels: list[str]) -> dict[str, Any]:
    last_stage = dockerfile.replace("\\\n", " ").rpartition("\nFROM ")[2]
    config: dict[str, Any] = {}
    labels = list(more_labels)
    for line in last_stage.splitlines()[1:]:
        instruction, _, value = line.partition(" ")
        match instruction:
            case "" | "#" | "COPY":
                pass
            case "USER":
                config["User"] = value
            case "WORKDIR":
                config["WorkingDir"] = value
            case "ENV":
                config.setdefault("Env", []).extend(shlex.split(value))
            case "LABEL":
                labels += shlex.split(value)
            case "EXPOSE":
                config.setdefault("ExposedPorts", {})[f"{value}/tcp"] = {}
            case "VOLUME":
                config.setdefault("Volumes", {}).update({path: {} for path in json.loads(value)})
            case "ENTRYPOINT" | "CMD":
                config[instruction.capitalize()] = json.loads(value)
            case _:
                sys.exit(f"config.py does not support this instruction in the last stage: {line}")
    return config | {"Labels": dict(label.split("=", 1) for label in labels)}


if __name__ == "__main__":
    if len(sys.argv) < 2:
        sys.exit(__doc__)
    print(json.dumps(read_config(Path(sys.argv[1]).read_text(), sys.argv[2:]), sort_keys=True))
