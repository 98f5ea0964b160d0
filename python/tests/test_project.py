"""Compares the projects of this package with those of `flockwork submit --project`, and sends them to real nodes."""

import json
import os
import random
import re
import shutil
import subprocess
import sys
import warnings
from pathlib import Path

import pytest

from flockrun import Client, FlockworkError, ignore_rules, project_upload, system
from flockrun.program import find_program
from flockrun.project import Project

# `-> TARGET` is a link. A name that ends with `/` is a directory, and a number is the mode of a file.
PROJECTS = {
    "usual": {"main.py": "", "pkg/a.py": "a", "pkg/deep/b.py": "a", "run.sh": 0o755, "empty/": "", "größe €.txt": "x"},
    "nothing": {},
    "packed": {**{f"é{number % 7}/{number}": str(number % 900) for number in range(1_000)}, "big": "x" * 70_000},
    "large": {**{f"é{it % 7}/{it}": str(it % 9000) for it in range(10_100)}, "big": "x" * 300_000, "l/l": "-> ../big"},
    "modes": {"private": 0o600, "shared": 0o664, "own.sh": 0o700, "setuid": 0o4755},
    "credentials": {
        **dict.fromkeys([".env", "a/.env.local", "id_rsa.pub", ".ssh/config", "a/.aws/key", ".kube"], "s"),
        **{"../.aws/key": "s", "alias": "-> .env", "far": "-> ../.aws/key", "keys": "-> .ssh", "chain": "-> alias"},
    },
    "environments": dict.fromkeys(
        [".venv/a", "env/pyvenv.cfg", "conda/conda-meta/a", "t/CACHEDIR.TAG", "a/__pycache__/b", "~$x.xlsx", "a/b"], ""
    ),
    "rules": {
        ".gitignore": "\ufeff*.log\r\n!keep.log\r\n/top\r\nbuild/\r\n*.{pem,key}\r\ntrailing  \r\n\\#a\r\n{open\r\n",
        "sub/.gitignore": "!*.log\ndata/**\n",
        ".flockworkignore": "!.env\n!build/\nnotes\n",
        **dict.fromkeys(["a.log", "keep.log", "top", "sub/top", "sub/a.log", "build/x", "a.pem", "trailing", "#a"], ""),
        **dict.fromkeys([".env", "notes/a", "sub/data/a", "data/a", "{open"], ""),
    },
    "dot and slash": {".flockworkignore": "./a.bin\n*.txt\n!./b.txt\n", "a.bin": "", "d/a.bin": "", "b.txt": ""},
    "node": {"a": "", "n/node.db": "", "n/node-key": "s"},
    "old line ends": {".flockworkignore": "a\rb\r", "a": "", "b": "", "c": ""},
    "repository above": {
        **{"../.git/info/exclude": "mine\n", "../.gitignore": "/project/a\nb\n", ".gitignore": "!sub/b\n"},
        **dict.fromkeys(["mine", "a", "sub/a", "b", "sub/b"], ""),
    },
    "repository that ignores the project": {"../.git/HEAD": "", "../.gitignore": "*\n", "a": ""},
    "rules above without a repository": {"../.gitignore": "a\n", "a": ""},
    "links": {
        **{"a": "a", "in": "-> a", "only/up": "-> ../a", "broken": "-> none", "top": "-> .", "odd": "-> only/../a"},
        **{"../store/x": "x", "../store/again": "-> ../store/x", "../store/same": "-> x", "out": "-> ../store"},
        **{"file": "-> ../store/x", "lost": "-> ../none", "above": "-> ..", "../store/back": "-> ../project"},
    },
}


@pytest.fixture(autouse=True)
def rules(request, monkeypatch) -> str:
    """Most tests here are about the rules of the pure wheel."""
    name = getattr(request, "param", "package")
    if name == "package":
        monkeypatch.setattr(project_upload, "installed_program", lambda: None)
    return name


with_both_rules = pytest.mark.parametrize("rules", ["package", "program"], indirect=True)
with_the_program = pytest.mark.parametrize("rules", ["program"], indirect=True)


def create(root: Path, entries: dict[str, str | int]) -> Path:
    root.mkdir(parents=True, exist_ok=True)
    for name, content in entries.items():
        path = root / name
        (path if name.endswith("/") else path.parent).mkdir(parents=True, exist_ok=True)
        if isinstance(content, int):
            path.touch()
            path.chmod(content)
        elif content.startswith("-> "):
            path.symlink_to(content[3:])
        elif not name.endswith("/"):
            path.write_bytes(content.encode())
    return root


def flockwork(root: Path, *arguments: str) -> str:
    ran = subprocess.run([find_program(), *arguments], cwd=root, capture_output=True, text=True)
    assert ran.returncode == 0, ran.stderr
    return ran.stdout


def project_of_program(root: Path, *options: str) -> dict:
    spec = json.loads(flockwork(root, "submit", "--project", "--dry-run", "-o", "json", *options, "--", "true"))
    return spec["files_in"]["./"]


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("name", PROJECTS)
def test_project_has_the_id_that_the_program_gives_it(client: Client, tmp_path: Path, name: str) -> None:
    root = create(tmp_path / "project", PROJECTS[name])
    assert client.store_project(root) == project_of_program(root), sorted(Project(root).files)


@pytest.mark.filterwarnings("ignore")
def test_random_patterns_select_what_the_program_selects(client: Client, tmp_path: Path) -> None:
    """Each directory has rules of its own, and the same files."""
    rng = random.Random(int(os.environ.get("SEED", 1)))
    pieces = [*"aab*?/ !-],é", "**", "**/", "/**", "[ab]", "[!a]", "[a-c]", "[b-a]", "[[:alpha:]]", "[", "\\", "{", "}"]
    pieces += ["{a,b}", "{,a}", "{**/a,b/**}", "[]a]", "[a-]", "[é]"]
    files = ["a/a/a", "a/a/b", "a/b", "a/ab", "b/a", "b/b/a", "ab", "aa", "é", "a ", "[", "!a", "-", "]", "a,", "*"]
    for number in range(150):
        lines = ["".join(rng.choices(pieces, k=rng.randint(1, 4))) for _ in range(rng.randint(1, 3))]
        create(tmp_path / str(number), {".gitignore": "\n".join(lines), **dict.fromkeys(files, "")})
    assert 1000 < len(Project(tmp_path).files) < 149 * len(files)
    if client.store_project(tmp_path) != project_of_program(tmp_path):
        different = [it for it in tmp_path.iterdir() if client.store_project(it) != project_of_program(it)]
        pytest.fail(f"these rules differ: {[(it / '.gitignore').read_text() for it in different]}")


def names_in(path: str, constant: str) -> list[str]:
    source = (Path(__file__).parents[2] / "src" / path).read_text()
    value = re.findall(rf"const [A-Z_]*{constant}: [^=]*=(.*?);\n", source, re.DOTALL)[0]
    return " ".join(re.findall('"(.*?)"', value, re.DOTALL)).replace("\\", "").split()


def test_lists_of_names_are_those_of_the_program() -> None:
    model = "model/stored/local_names.rs"
    assert names_in("model/file.rs", "MARKERS") == ignore_rules.MARKERS
    directories = [f"{name}/" for name in names_in(model, "ENVIRONMENTS") + names_in(model, "CACHES")]
    trash = names_in("workspace/input_files/temporary_names.rs", "TRASH")
    assert names_in(model, "VERSION_CONTROL") + trash + directories == ignore_rules.USUALLY_LOCAL


def test_hidden_entries_of_the_home_stay_and_are_named_once(tmp_path, monkeypatch):
    home = create(tmp_path / "home", {".bash_history": "s", ".config/token": "s", "d/.hidden": ""})
    monkeypatch.setenv("HOME", str(home))
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    with pytest.warns(UserWarning, match="the project") as caught:
        assert sorted(Project(home).files) == ["d/.hidden"]
    assert [str(warning.message).rpartition(": ")[2] for warning in caught] == [".bash_history, .config"]
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        Project(home)


@with_both_rules
def test_other_inputs_replace_their_paths(client: Client, tmp_path: Path) -> None:
    root = create(tmp_path, {"a": "old", "data/x": "old", "b": "b"})
    stored = client.store_project(root, without=["./a", "data/"])
    assert stored == project_of_program(root, "--in", "a", "--in", "data")
    assert client.run(["cat", "a", "b"], project=root, files_in={"a": client.store(b"new ")}).stdout == "new b"


@with_both_rules
def test_job_starts_in_a_copy_with_the_path_of_its_node(client: Client, tmp_path: Path, monkeypatch) -> None:
    script = '#!/bin/sh\ncat link; ls -A; echo "[$VIRTUAL_ENV]"'
    root = create(tmp_path, {".gitignore": "build", "build/run": script, "a": "a\n", "link": "-> a", ".env": "s"})
    (root / "build/run").chmod(0o755)
    monkeypatch.setenv("VIRTUAL_ENV", "/only/here")
    *names, environment = client.run(["./build/run"], project=root, env={"LC_ALL": "C"}).stdout.split()
    assert names == ["a", ".gitignore", "a", "build", "link"]
    assert environment != "[/only/here]"


@with_both_rules
def test_fetched_results_and_the_login_stay_here(client: Client, tmp_path: Path, monkeypatch) -> None:
    address = client.nodes()[0]["addresses"]["http"]
    root = create(tmp_path, {"a": "a", "state/flockwork/other": "secret"})
    monkeypatch.setenv("XDG_STATE_HOME", str(root / "state"))
    before = client.store_project(root)
    job = client.submit(["cp", "a", "result"], project=root, files_out=["result"]).wait()
    flockwork(root, "--addr", address, "fetch", job.id)
    assert list(Project(root).files) == ["a"]
    assert client.store_project(root) == before == project_of_program(root)
    (root / "result").write_text("changed")
    assert list(Project(root).files) == ["a", "result"]


@with_both_rules
def test_surprises_get_a_warning(client: Client, tmp_path: Path) -> None:
    entries = {".gitignore": "a\n{b\n", "lost": "-> ../none", "../x": "", "out": "-> ../x", "res/old.json": ""}
    root = create(tmp_path / "project", entries)
    os.mkfifo(root / "pipe")
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        job = client.run(["true"], project=root, files_out=["res/*.json"])
    assert not client.job(job.id).files()
    text = "\n".join(str(warning.message) for warning in caught)
    for expected in ["line 2 has no effect", "above them: .*lost", "directory: .*out", "devices: .*pipe"]:
        assert re.search(expected, text), text


@with_the_program
@pytest.mark.quick
def test_installed_program_chooses_the_files(client: Client, tmp_path: Path, monkeypatch, caplog, capfd) -> None:
    root = create(tmp_path, {".gitignore": "*.log", "a": "a", "b.log": ""})
    monkeypatch.delattr(project_upload, "Project")
    with caplog.at_level("INFO", "flockrun"), warnings.catch_warnings():
        warnings.simplefilter("error")
        assert client.store_project(root) == project_of_program(root)
    assert "left out of the project: b.log" in caplog.text and not capfd.readouterr().err
    before = project_upload.version_of(root, [])
    create(root, {"b.log": "more"})
    assert project_upload.version_of(root, []) == before
    create(root, {"a": "b"})
    assert project_upload.version_of(root, []) != before
    with pytest.raises(FlockworkError, match="none is not a directory"):
        client.store_project(root / "none")
    with pytest.raises(FlockworkError, match="may be secret"):
        client.store_project(create(root, {"secrets.json": "{}"}))


@with_the_program
@pytest.mark.quick
def test_program_sends_to_the_cluster_of_the_client(client: Client, tmp_path: Path, monkeypatch, closed_port) -> None:
    address = client.nodes()[0]["addresses"]["http"]
    monkeypatch.chdir(create(tmp_path, {"settings.toml": f'addr = "{address}"', "project/a": "here"}))
    monkeypatch.setenv("FLOCKWORK_CONFIG", "settings.toml")
    monkeypatch.delenv("FLOCKWORK_ADDR", raising=False)
    with Client() as earlier:
        earlier.nodes()
        monkeypatch.setenv("FLOCKWORK_ADDR", closed_port)
        monkeypatch.setenv("FLOCKWORK_TOKEN", "invalid")
        assert earlier.run(["cat", "a"], project="project").stdout == "here"


@with_the_program
@pytest.mark.quick
def test_refusal_of_the_program_reaches_a_caller_that_ignores_its_children(client: Client, tmp_path: Path) -> None:
    address = client.nodes()[0]["addresses"]["http"]
    script = f"""import signal, flockrun
signal.signal(signal.SIGCHLD, signal.SIG_IGN)
flockrun.Client({address!r}).store_project('.')"""
    root = create(tmp_path, {"credentials.json": "{}"})
    ran = subprocess.run([sys.executable, "-c", script], cwd=root, capture_output=True, text=True)
    assert "decide about credentials.json" in ran.stderr


@with_the_program
def test_output_of_the_python_program_is_not_sent(client: Client, tmp_path: Path) -> None:
    root = create(tmp_path, {"a": ""})
    address = client.nodes()[0]["addresses"]["http"]
    script = f"import flockrun; print(flockrun.Client({address!r}).run(['ls'], project='.').stdout)"
    with open(root / "log", "w") as log:
        subprocess.run([sys.executable, "-c", script], cwd=root, stdout=log, check=True)
    assert (root / "log").read_text().split() == ["a"]


def test_program_of_another_release_is_not_asked(client: Client, tmp_path: Path, monkeypatch) -> None:
    old = create(tmp_path, {"flockwork": "#!/bin/sh\necho flockwork 0.9.0"}) / "flockwork"
    old.chmod(0o755)
    monkeypatch.setattr(project_upload, "installed_program", lambda: str(old))
    assert client.store_project(tmp_path) == project_of_program(tmp_path)


def test_wrong_projects_are_refused_before_any_request(tmp_path: Path, closed_port: str) -> None:
    nowhere = Client(closed_port)
    with pytest.raises(FlockworkError, match="none is not a directory"):
        nowhere.store_project(tmp_path / "none")
    with pytest.raises(FlockworkError, match="cannot have `cwd`"):
        nowhere.submit(["true"], project=tmp_path, cwd="/")
    (tmp_path / ".gitignore").write_text("secret", encoding="utf-16-le")
    with pytest.raises(FlockworkError, match="gitignore is not UTF-8"):
        nowhere.store_project(tmp_path)
    create(tmp_path, {".gitignore": "", "data/large": ""})
    os.truncate(tmp_path / "data/large", 2**30 + 1)
    with pytest.raises(FlockworkError, match=r"largest parts are data/ \(1 file, 1024.0 MiB\)"):
        nowhere.store_project(tmp_path)
    (tmp_path / "data/large").rename(tmp_path / os.fsdecode(b"\xff"))
    with pytest.raises(FlockworkError, match="name of .* is not UTF-8"):
        nowhere.store_project(tmp_path)


def test_files_of_windows_get_usual_modes(client: Client, tmp_path: Path, monkeypatch) -> None:
    root = create(tmp_path, {"run": "#!/bin/sh\nstat -c %a run sub sub/text", "sub/text": 0o666})
    (root / "sub").chmod(0o777)
    monkeypatch.setattr(system, "IS_WINDOWS", True)
    assert client.run(["./run"], project=root).stdout.split() == ["755", "755", "644"]


def git(directory: Path, *arguments: str) -> str:
    command = ["git", "-c", "user.name=test", "-c", "user.email=test@example.org", *arguments]
    return subprocess.run(command, cwd=directory, check=True, capture_output=True, text=True).stdout


def files_of_git(directory: Path) -> set[str]:
    files = set()
    for name in git(directory, "ls-files", "-zco", "--exclude-standard").split("\0")[:-1]:
        if (directory / name).is_dir():
            files |= {f"{name.rstrip('/')}/{inner}" for inner in files_of_git(directory / name)}
        elif (directory / name).exists():
            files.add(name)
    return files


def random_patterns(rng: random.Random) -> str:
    patterns = "*.log *.{log,bin} !a.log /a.log b.bin d/ d/* !d/ e/** **/e/a.log é* in/ !b.bin [ab].* x\\?".split()
    return "".join(f"{pattern}\n" for pattern in rng.sample(patterns, rng.randint(0, 3)))


def random_repository(rng: random.Random, root: Path, depth: int = 2) -> None:
    names = ["a.log", "b.bin", "c.py", "é ü", "x?", "new\nline", ".env"]
    files = rng.sample([directory + name for directory in ["", "d/", "d/e/", "e/"] for name in names], 12)
    if rng.random() < 0.3:
        main = create(Path(os.environ["XDG_CONFIG_HOME"], str(rng.random())), {})
        git(main, "init")
        git(main, "commit", "--allow-empty", "-m", "empty")
        git(main, "worktree", "add", "--detach", str(root))
    else:
        git(main := create(root, {}), "init")
    create(main, {".git/info/exclude": random_patterns(rng)})
    create(root, dict.fromkeys(files, "") | {f"{it}.gitignore": random_patterns(rng) for it in ["", "d/"]})
    tracked = files[: rng.randint(1, 5)]
    if depth and rng.random() < 0.6:
        random_repository(rng, root / (nested := rng.choice(["in", "d/in"])), depth - 1)
        tracked += [nested] * rng.randint(0, 1)
    git(root, "--literal-pathspecs", "add", "-f", *tracked)
    git(root, "commit", "-m", "files")
    (root / rng.choice(files)).unlink()


@pytest.mark.parametrize("seed", range(int(os.environ.get("SEEDS", 60))))
def test_project_has_the_files_that_git_names(client: Client, tmp_path: Path, monkeypatch, seed: int) -> None:
    rng, root = random.Random(seed), tmp_path / "repository"
    monkeypatch.setenv("XDG_CONFIG_HOME", str(create(tmp_path / "config", {"git/ignore": random_patterns(rng)})))
    random_repository(rng, root)
    if rng.random() < 0.3 and files_of_git(root / "d"):
        root /= "d"
    assert set(Project(root).files) == {name for name in files_of_git(root) if not name.endswith(".env")}
    assert client.store_project(root) == project_of_program(root)


def test_rules_of_flockwork_bring_back_what_git_ignores(client: Client, tmp_path: Path) -> None:
    rules = {".gitignore": "*.bin\nbuild/\ndata/\n", ".flockworkignore": "!models/a.bin\n!build/\n"}
    files = dict.fromkeys(["models/a.bin", "models/b.bin", "build/run", "build/c.bin", "../large/x"], "")
    git(root := create(tmp_path / "project", rules | files | {"data": "-> ../large"}), "init")
    git(create(root, {"build/.gitkeep": ""}), "add", "-f", "build/.gitkeep")
    assert set(Project(root).files) == {*rules, "models/a.bin", "build/run", "build/.gitkeep"}
    assert client.store_project(root) == project_of_program(root)


OLD_GIT = """#!/bin/sh
case "$*" in
*version) echo git version 2.31.0 ;;
*--ignored*--directory*) ;;
*) exec {} "$@" ;;
esac
"""


def test_old_git_keeps_the_ignored_files_of_a_new_directory(tmp_path: Path, monkeypatch) -> None:
    files = dict.fromkeys(["new/train.py", "new/secret", "new/build/a", "new/mine"], "")
    git(root := create(tmp_path / "project", files | {".gitignore": "secret\nbuild/\n"}), "init")
    monkeypatch.setenv("XDG_CONFIG_HOME", str(create(tmp_path / "config", {"git/ignore": "mine"})))
    (create(tmp_path / "bin", {"git": OLD_GIT.format(shutil.which("git"))}) / "git").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path / "bin"), prepend=":")
    assert set(Project(root).files) == {".gitignore", "new/train.py"}


@pytest.mark.quick
def test_member_of_a_workspace_is_refused(tmp_path: Path) -> None:
    lock = 'source = { editable = "a" }'
    members = {"a/pyproject.toml": "", "other/pyproject.toml": "setuptools-scm"}
    create(tmp_path, {"uv.lock": lock, "pyproject.toml": "[tool.uv.workspace]"} | members)

    def submit_from(name: str) -> subprocess.CompletedProcess:
        command = [find_program(), "submit", "--project", "--dry-run", "true"]
        return subprocess.run(command, cwd=tmp_path / name, capture_output=True, text=True)

    with pytest.raises(FlockworkError, match=f"(?s)lack uv.lock.*project='{tmp_path}'"):
        Project(tmp_path / "a")
    refused = submit_from("a")
    assert refused.returncode == 2 and "uv run --directory a COMMAND" in refused.stderr
    with pytest.warns(UserWarning, match="PRETEND_VERSION"):
        Project(tmp_path / "other")
    told = submit_from("other").stderr
    assert "PRETEND_VERSION" in told and "uv.lock" not in told
    create(tmp_path, {"a/.flockworkignore": "/pyproject.toml"})
    assert not Project(tmp_path / "a").has("pyproject.toml") and "uv.lock" not in submit_from("a").stderr
