"""Keeps the result of a step with a fingerprint of its inputs, so that it need not run again until one of them changes."""

from __future__ import annotations

import hashlib
import json
from dataclasses import asdict
from pathlib import Path

from reports import Counts, Result
from runner import LOGS, ROOT, Step, git_files, run_step


def fingerprint(step: Step, seed: int) -> str:
    digest = hashlib.sha256(f"{seed} {step.commands}".encode())
    for name in sorted(git_files(*step.inputs)):
        if (ROOT / name).is_file():
            digest.update(name.encode() + b"\0" + (ROOT / name).read_bytes())
    return digest.hexdigest()


def run_or_reuse(
    step: Step, logs: Path = LOGS, *, results: Path, seed: int = 0, may_reuse: bool
) -> Result:
    """Runs the step, unless the directory `results` says that it has passed on its present inputs. A step that names no
    inputs always runs."""
    if not step.inputs:
        return run_step(step, logs)
    file, inputs = results / f"{step.name}.json", fingerprint(step, seed)
    stored = json.loads(file.read_text()) if may_reuse and file.exists() else {}
    if stored.get("inputs") == inputs and not stored["counts"]["failed"]:
        print(f"{step.name:<16} passed before on these inputs", flush=True)
        return Result(step.name, Counts(**stored["counts"]))
    result = run_step(step, logs)
    results.mkdir(parents=True, exist_ok=True)
    # A full disk must not leave half a file.
    file.with_suffix(".new").write_text(json.dumps({"inputs": inputs, **asdict(result)}))
    file.with_suffix(".new").replace(file)
    return result
