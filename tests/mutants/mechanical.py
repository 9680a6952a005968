"""Run the level raft against a random sample of Stryker's mutants of the JavaScript node.

    python -m tests.conformance.javascript_coverage            first, record what each case executes
    python -m tests.mutants.mechanical                         run the sample, or resume it
    python -m tests.mutants.mechanical --stages scripted,E-19  run only these stages and cases, for now
    python -m tests.mutants.mechanical --again                 forget the cases that the survivors passed
    python -m tests.mutants.mechanical --again raft-0a1b2c     forget all about these mutants, and run them

A mutant meets only the cases that executed its code in the coverage run, and those that this run lacked.
Only a FAIL kills it. The results are saved in results.json after each mutant.
The exit status is 1 if a survivor has stages left to run, or is not labelled harmless in `mechanical.toml`.
The labels are model-labelled.
"""

import argparse
import json
import sys
import tomllib
from collections import Counter
from concurrent.futures import ProcessPoolExecutor, as_completed
from multiprocessing import get_context
from pathlib import Path
from random import Random
from typing import Any, Final

from tests.conformance import javascript_coverage
from tests.conformance.v8_coverage import ROOT, read_coverage, span
from tests.mutants.stryker import Mutation, generate

STAGES: Final = ("scripted", "disk", "live", "model")
type Results = dict[str, dict[str, Any]]
"""What is known of each mutant, by name."""


def load_labels() -> list[dict[str, str]]:
    """Read the table of survivors."""
    return tomllib.loads(Path(__file__).with_suffix(".toml").read_text(encoding="utf-8"))["survivor"]


def describe(mutation: Mutation) -> str:
    """Return one line with a mutant's name, place and change."""
    original, replacement = (" ".join(text.split())[:70] for text in (mutation.original, mutation.replacement))
    return f"{mutation.name} {mutation.file}:{mutation.line}: {original}  ->  {replacement}"


def run(mutations: list[Mutation], results: Results, options: argparse.Namespace) -> None:
    """Run the cases that each living mutant has not passed yet, and update and save `results`."""
    sys.path.insert(0, str(options.checkout.resolve()))
    from tests.mutants import stages  # It imports the suite, which must be that of the checkout.

    executed = read_coverage(options.coverage / "records").executed
    unmutated = json.loads((options.coverage / "results" / "results.json").read_bytes())
    if failed := [each["case"] for each in unmutated["outcomes"] if each["state"] == "FAIL"]:
        print(f"leaving out the cases that fail without a mutation: {' '.join(failed)}")
    seconds = {each["case"]: each["seconds"] for each in unmutated["outcomes"]}
    ids = [id for id in stages.list_cases(options.stages.split(","), seconds) if id not in failed]
    settings = {"caps": frozenset(unmutated["capabilities"]), "seed": unmutated["seed"], "scale": options.scale}
    settings["model_seconds"] = options.model_seconds
    pool = ProcessPoolExecutor(options.jobs, get_context("fork"))
    try:
        futures = {}
        for mutation in mutations:
            result = results.setdefault(mutation.name, mutation._asdict() | {"cases": {}, "stages": []})
            changed = span(mutation.start, mutation.end)
            relevant = [id for id in ids if id not in seconds or executed[mutation.file].get(id, 0) & changed]
            pending = [
                id for id in (ids if options.all_cases else relevant) if result["cases"].get(id) != "PASS"
            ]
            if "killed_by" not in result:
                futures[pool.submit(stages.run_until_killed, mutation, pending, settings)] = mutation
        for future in as_completed(futures):
            result = results[futures[future].name]
            result |= future.result() | {"cases": result["cases"] | future.result()["cases"]}
            result["stages"] = sorted({*result["stages"], *options.stages.split(",")})
            (options.out / "results.tmp").write_text(json.dumps(results, indent=1), encoding="utf-8")
            (options.out / "results.tmp").replace(options.out / "results.json")
            verdict = f"killed by {result['killed_by']}" if "killed_by" in result else "survived"
            print(f"{verdict:<15} {len(result['cases']):3} cases  {describe(futures[future])}", flush=True)
    finally:
        pool.shutdown(cancel_futures=True)


def report(mutations: list[Mutation], results: Results) -> bool:
    """Print the survivors that need attention, and the totals. Return whether all survivors are harmless."""
    labels = {(each["file"], each["find"], each["replace"]): each["label"] for each in load_labels()}
    totals = Counter[str]()
    is_harmless = True
    for mutation in mutations:
        result = results.get(mutation.name, {"cases": {}, "stages": []})
        if "killed_by" in result:
            totals["killed, with a failed safety row" if result["failed_rows"] else "killed otherwise"] += 1
            continue
        label = labels.get((mutation.file, mutation.find, mutation.replace), "unlabelled")
        totals[label if {*STAGES} <= {*result["stages"]} else f"{label}, with stages left to run"] += 1
        is_harmless &= label == "harmless" and {*STAGES} <= {*result["stages"]}
        if label != "harmless":
            print(f"\n# {label}: {describe(mutation)}; cases: {dict(Counter(result['cases'].values()))}")
            print(f'[[survivor]]\nfile = "{mutation.file}"')
            print(f"find = '''{mutation.find}'''\nreplace = '''{mutation.replace}'''")
    print(f"\n{len(mutations)} mutants; the survivors' labels are model-labelled")
    print(*(f"{count:5} {verdict}" for verdict, count in totals.most_common()), sep="\n")
    return is_harmless


def main() -> int:
    """Run the command line and return the exit status."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("names", nargs="*", help="the mutants to run, instead of the sample")
    parser.add_argument("--sample", type=int, default=100, help="the size of the sample (default: 100)")
    parser.add_argument("--seed", default="1", help="the seed of the sample (default: 1)")
    parser.add_argument("--list", action="store_true", help="print the sample, and run nothing")
    parser.add_argument("--report", action="store_true", help="print the saved results, and run nothing")
    parser.add_argument("--again", action="store_true", help="start the survivors, or the named mutants, anew")
    parser.add_argument("--stages", default=",".join(STAGES), help="in this order (default: %(default)s)")
    parser.add_argument("--all-cases", action="store_true", help="also run cases that did not execute the code")
    parser.add_argument("--jobs", type=int, default=6, help="the number of mutants at a time (default: 6)")
    parser.add_argument("--scale", type=float, default=1.0, help="as for `conformance run`")
    parser.add_argument("--model-seconds", type=float, default=60.0, help="as for `conformance run`")
    parser.add_argument("--checkout", type=Path, default=ROOT, help="run the suite of this checkout")
    parser.add_argument("--coverage", type=Path, default=javascript_coverage.OUT, help="the coverage run")
    parser.add_argument("--out", type=Path, default=ROOT / "build" / "mechanical-mutants")
    options = parser.parse_args()
    everything = {mutation.name: mutation for mutation in generate(options.out / "stryker")}
    if unknown := {*options.names} - {*everything}:
        parser.error(f"no such mutant: {' '.join(unknown)}")
    names = options.names or Random(options.seed).sample(list(everything), options.sample)
    mutations = [everything[name] for name in names]
    print(f"{len(mutations)} of Stryker's {len(everything)} mutants", flush=True)
    if options.list:
        print(*map(describe, mutations), sep="\n")
        return 0
    path = options.out / "results.json"
    results: Results = json.loads(path.read_bytes()) if path.exists() else {}
    if options.again:
        forgotten = options.names or [name for name in names if "killed_by" not in results.get(name, {})]
        results = {name: result for name, result in results.items() if name not in forgotten}
    if not options.report:
        if not (options.coverage / "results" / "results.json").exists():
            parser.error(f"no coverage in {options.coverage}; run python -m {javascript_coverage.__name__}")
        run(mutations, results, options)
    return 0 if report(mutations, results) else 1


if __name__ == "__main__":
    sys.exit(main())
