"""Names the Python packages that a node needs for a workflow, and builds the command that starts Snakemake there."""

import hashlib
import os
import re
import sys
from collections.abc import Iterable
from importlib import metadata
from pathlib import Path

IMPORT = re.compile(r"^[ \t]*(?:from[ \t]+(\w+)[\w.]*[ \t]+import|import[ \t]+([\w., ]+))", re.MULTILINE)
PLUGIN_PREFIXES = "snakemake_interface_", "snakemake_storage_plugin_", "snakemake_scheduler_plugin_"


def imported_modules(code: Iterable[Path], others: Iterable[Path]) -> set[str]:
    """Returns the top-level modules that the code imports, also through those of the other files that it imports."""
    modules: set[str] = set()
    unread = {path for path in others if path.suffix == ".py"}
    reached = set(code)
    while reached:
        for path in reached:
            for parent, names in IMPORT.findall(path.read_text(errors="replace")):
                modules.update(re.findall(r"(?:^|,) *(\w+)", parent or names))
        unread -= reached
        reached = {path for path in unread if not modules.isdisjoint(Path(os.path.relpath(path)).with_suffix("").parts)}
    return modules


def requirements(imported: set[str]) -> list[str]:
    """Returns Snakemake, its plugins, and the packages of these modules, in the versions of this machine."""
    providers = metadata.packages_distributions()
    modules = imported | {module for module in providers if module.startswith(PLUGIN_PREFIXES)}
    packages = [metadata.distribution(name) for module in modules for name in providers.get(module, [])]
    wanted = [metadata.distribution("snakemake"), *filter(_is_published, packages)]
    return sorted({f"{package.name}=={package.version.partition('+')[0]}" for package in wanted})


def _is_published(package: metadata.Distribution) -> bool:
    """In an index, the name of a package from a path or a URL may belong to a stranger."""
    return not package.read_text("direct_url.json") or (package.read_text("INSTALLER") or "").strip() == "conda"


def start_command(imported: set[str], loaded: set[str], precommand: str | None) -> list[str]:
    """A job also starts without the packages of `loaded`, because a library may only have tried to import them."""
    packages = requirements(imported)
    indirect = " ".join(package for package in requirements(loaded) if package not in packages)
    python = f"{sys.version_info.major}.{sys.version_info.minor}"
    digest = hashlib.sha256(" ".join([python, indirect, *packages]).encode()).hexdigest()[:16]
    return ["bash", "plugin/start.sh", precommand or "", sys.executable, python, digest, indirect, *packages]
