//! Tests the decisions and the scanning with environments that consist only of their metadata.

use std::fs;
use std::io::Read;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use flockwork_client::output::error::Failure;
use flockwork_model::spec::software::Environment;

use super::needs::Needs;
use super::plan::{JobTraits, Plan};
use super::python::{Distribution, as_in_record, sha256};
use super::shell::Shell;
use super::without_index_logins;

const SITE: &str = "project/.venv/lib/python3.11/site-packages";

/// A home directory with tools, and with a project whose `.venv` is active.
struct Laptop {
    home: tempfile::TempDir,
    shell: Shell,
}

impl Laptop {
    fn new() -> Self {
        let home = tempfile::tempdir().unwrap();
        let dir = home.path().canonicalize().unwrap().join("project");
        let cache_dir_for = |path: &Path| fs::create_dir_all(path).map(|()| path.to_owned());
        let shell = Shell { dir, variables: Default::default(), cache_dir_for };
        let mut laptop = Self { home, shell };
        for program in ["tools/uv", "tools/micromamba", "tools/pixi", "tools/gzip", "project/.venv/bin/python"] {
            laptop.write(program, "\x7fELF");
        }
        laptop.write("project/.venv/pyvenv.cfg", "home = /nowhere\n");
        laptop.install(SITE, "six-1.17.0", &[]);
        laptop.set("HOME", "~");
        laptop.set("PATH", "~/project/.venv/bin:~/tools");
        laptop.set("VIRTUAL_ENV", "~/project/.venv");
        laptop
    }

    fn path(&self, name: &str) -> PathBuf {
        self.home.path().canonicalize().unwrap().join(name)
    }

    fn expanded(&self, text: &str) -> String {
        text.replace('~', self.path("").to_str().unwrap().trim_end_matches('/'))
    }

    fn set(&mut self, name: &str, value: &str) {
        self.shell.variables.insert(name.to_owned(), self.expanded(value));
    }

    fn write(&self, name: &str, content: &str) {
        fs::create_dir_all(self.path(name).parent().unwrap()).unwrap();
        fs::write(self.path(name), self.expanded(content)).unwrap();
        fs::set_permissions(self.path(name), fs::Permissions::from_mode(0o755)).unwrap();
    }

    /// Writes a file some time after the installation.
    fn edit(&self, name: &str, content: &str) {
        self.write(name, content);
        fs::File::open(self.path(name)).unwrap().set_modified(SystemTime::now() + Duration::from_secs(5)).unwrap();
    }

    /// Returns the paths of the changed files. Deleted ones begin with a minus.
    fn edits(&self, line: &str) -> Vec<String> {
        let files = self.environment(line).packages.edits.unwrap_or_default().files.into_iter();
        let short = |path: String| path.replace("lib/python3.11/site-packages/", "");
        files.map(|(path, hash)| if hash.is_some() { short(path) } else { format!("-{}", short(path)) }).collect()
    }

    fn install(&self, site: &str, release: &str, files: &[(&str, &str)]) {
        self.write(&format!("{site}/a/__init__.py"), "1");
        let record = format!("a/__init__.py,{},1\n", as_in_record(&sha256(b"1")));
        for (name, content) in [("RECORD", record.as_str()), ("INSTALLER", "pip")].iter().chain(files) {
            self.write(&format!("{site}/{release}.dist-info/{name}"), content);
        }
    }

    fn add_conda(&self, prefix: &str) {
        self.write(&format!("{prefix}/bin/jq"), "\x7fELF");
        let record = r#"{"url": "https://ana:pw@conda.test/t/token/main/jq.conda", "md5": "ab",
            "depends": ["__glibc >=2.17,<3", "__glibc >=2.9"],
            "files": ["etc/conda/activate.d/jq.sh", "lib/python3.11/site-packages/old-1.egg-info/PKG-INFO"]}"#;
        self.write(&format!("{prefix}/conda-meta/jq.json"), record);
    }

    fn needs(&self, line: &str) -> Result<Needs, Failure> {
        Needs::of_command(&self.shell, &shlex::split(line).unwrap())
    }

    fn plan_with(&self, line: &str, has_gpus: bool) -> Result<Plan, Failure> {
        let job = JobTraits { has_project: true, has_gpus, variables: Default::default() };
        Plan::new(&self.shell, &self.needs(line)?, &job)
    }

    fn plan(&self, line: &str) -> Plan {
        self.plan_with(line, false).unwrap()
    }

    fn environment(&self, line: &str) -> Environment {
        self.plan(line).manifest.environment.unwrap()
    }

    fn indexes_of(&self, name: &str) -> Vec<String> {
        self.environment("python").packages.pypi.into_iter().find(|package| package.name == name).unwrap().indexes
    }
}

#[test]
fn environment_travels_for_its_programs_and_for_scripts() {
    let laptop = Laptop::new();
    laptop.write("project/run", "#!/bin/sh\n");
    laptop.write("project/sim", "\x7fELF");
    laptop.write("project/pyproject.toml", "");
    for (line, travels) in [
        ("python train.py", true),
        ("make all", true),
        ("./run", true),
        ("bash job", true),
        ("timeout 5 ./run", true),
        ("find . -exec python {} ;", true),
        ("sh -ec 'gzip a | A=1 python -'", true),
        ("sh -c '$PROGRAM a'", true),
        ("sh -c {}", true),
        ("awk -f x.awk", true),
        ("sh -c 'ls | xargs tool'", true),
        ("find . -exec tool ;", true),
        ("/usr/bin/lua5.4 x", true),
        ("gzip {}", false),
        ("./sim 1", false),
        ("sh -c 'gzip -k {} > $OUT'", false),
        ("uv run python train.py", false),
        ("uv run --active python train.py", true),
        ("sh -c 'pixi run make'", false),
    ] {
        assert_eq!(laptop.needs(line).unwrap().prefix.is_some(), travels, "{line}");
    }
}

#[test]
fn path_names_an_environment_that_is_not_active() {
    let mut laptop = Laptop::new();
    laptop.set("PATH", "~/tools");
    laptop.shell.variables.remove("VIRTUAL_ENV");
    let environment = laptop.environment("./.venv/bin/python x");
    assert_eq!((environment.link.as_deref(), environment.active), (Some(".venv"), false));
    assert!(laptop.needs("make").unwrap().prefix.is_none());
    assert!(laptop.environment("uv run x").active, "without a project, uv takes .venv");
}

#[test]
fn venv_lists_its_packages_and_editables_and_asks_no_index_for_flockrun() {
    let laptop = Laptop::new();
    laptop.write("sibling/pyproject.toml", "");
    laptop.install(SITE, "flockrun-0.9.0", &[]);
    laptop.install(
        SITE,
        "My_Code-1",
        &[("direct_url.json", r#"{"url":"file://~/project","dir_info":{"editable":true}}"#)],
    );
    laptop.install(SITE, "lib-1", &[("direct_url.json", r#"{"url":"file://~/sibling","dir_info":{"editable":true}}"#)]);
    let plan = laptop.plan("python");
    assert_eq!(plan.projects["editables/lib"], laptop.path("sibling"));
    assert_eq!(plan.files["bin/uv"], laptop.path("tools/uv"));
    let Environment { packages, editables, .. } = plan.manifest.environment.unwrap();
    let [six] = packages.pypi.as_slice() else { panic!("{packages:?}") };
    assert_eq!([&six.name, &six.version], ["six", "1.17.0"]);
    assert!(six.fingerprint.is_some() && packages.edits.is_none(), "{packages:?}");
    assert_eq!((packages.python.as_deref(), editables), (Some("3.11"), vec![".".to_owned()]));
}

#[test]
fn venv_with_only_flockwork_travels_only_for_its_programs() {
    let laptop = Laptop::new();
    fs::remove_dir_all(laptop.path(SITE).join("six-1.17.0.dist-info")).unwrap();
    laptop.install(SITE, "flockwork-0.9.0", &[]);
    assert!(!laptop.plan("make").has_environment());
    assert!(laptop.plan("python").has_environment());
}

#[test]
fn private_index_replaces_the_public_one_and_loses_its_password() {
    let mut laptop = Laptop::new();
    laptop.write(".config/pip/pip.conf", "\u{feff}[global]\r\nindex-url =\r\n  https://ana:pw@private.test/simple\r\n");
    assert_eq!(laptop.indexes_of("six"), ["https://private.test/simple"]);
    laptop.set("UV_INDEX", "lab=https://token@lab.test/simple?key=pw");
    assert_eq!(laptop.indexes_of("six"), ["https://lab.test/simple", "https://private.test/simple"]);
    let plan = laptop.plan("python");
    assert_eq!(plan.host_with_login.as_deref(), Some("lab.test"));
    assert_eq!(plan.manifest.variables["UV_INDEX"], "lab=https://lab.test/simple");
    let json = serde_json::to_string(&plan.manifest).unwrap();
    assert!(!json.contains("pw@") && !json.contains("token@") && !json.contains("key="), "{json}");
}

#[test]
fn lock_names_the_only_index_of_a_package() {
    let laptop = Laptop::new();
    laptop.write("project/pyproject.toml", "[[tool.uv.index]]\nurl = 'https://first.test/simple'\n");
    assert_eq!(laptop.indexes_of("six")[0], "https://first.test/simple");
    let lock =
        "[[package]]\nname = \"six\"\nversion = \"1.17.0\"\nsource = { registry = \"https://own.test/simple\" }\n";
    laptop.write("project/uv.lock", lock);
    assert_eq!(laptop.indexes_of("six"), ["https://own.test/simple"]);
    laptop.write("project/uv.lock", "[[package]]\nname = \"lib\"\nsource = { editable = \"../sibling\" }\n");
    assert!(laptop.plan_with("uv run x", false).unwrap_err().message.contains("takes lib from ../sibling"));
}

#[test]
fn script_gets_the_modules_of_flockrun_without_its_program() {
    let laptop = Laptop::new();
    laptop.install(SITE, "flockrun-1", &[("RECORD", "a/__init__.py,,\n../../../bin/flockwork,,\n")]);
    let plan = laptop.plan("python");
    let [name] = plan.manifest.environment.unwrap().packages.wheels.try_into().unwrap();
    let wheel = zip::ZipArchive::new(fs::File::open(&plan.files[&name]).unwrap()).unwrap();
    assert_eq!(
        wheel.file_names().map(Result::unwrap).collect::<Vec<_>>(),
        ["a/__init__.py", "flockrun-1.dist-info/RECORD"]
    );

    let of_executor = Needs::of_interpreter(&laptop.shell, ".venv/bin/python".as_ref());
    let job = JobTraits { has_project: true, has_gpus: false, variables: Default::default() };
    let plan = Plan::new(&laptop.shell, &of_executor, &job).unwrap();
    assert!(plan.manifest.environment.unwrap().packages.wheels.is_empty());
}

#[test]
fn package_from_git_becomes_a_wheel_without_the_files_of_its_installer() {
    let laptop = Laptop::new();
    let record =
        "g.py,,\n../../../bin/made,,\n../../../bin/own,,\n__pycache__/g.pyc,,\ng-1.dist-info/direct_url.json,,\n";
    let files = [
        ("RECORD", record),
        ("direct_url.json", r#"{"url":"https://pw@git.test/g","vcs_info":{}}"#),
        ("entry_points.txt", "[console_scripts]\nmade = g:main\n"),
        ("WHEEL", "Tag: py2-none-any\nTag: py3-none-any\n"),
    ];
    laptop.install(SITE, "g-1", &files);
    laptop.write(&format!("{SITE}/g.py"), "");
    laptop.write("project/.venv/bin/own", "#!~/project/.venv/bin/python3\npass\n");
    laptop.write("cache/old", "");
    let package = Distribution::all_in(&laptop.path(SITE)).remove(0);
    let pack = || package.wheel(&laptop.path("project/.venv"), &laptop.path("cache")).unwrap();
    let (file, name) = pack();
    assert!(name.ends_with("/g-1-py3-none-any.whl") && !laptop.path("cache/old").exists(), "{name}");
    let mut wheel = zip::ZipArchive::new(fs::File::open(file).unwrap()).unwrap();
    assert_eq!(
        wheel.file_names().map(Result::unwrap).collect::<Vec<_>>(),
        ["g.py", "g-1.data/scripts/own", "g-1.dist-info/RECORD"]
    );
    let mut script = String::new();
    wheel.by_name("g-1.data/scripts/own").unwrap().read_to_string(&mut script).unwrap();
    assert_eq!(script, "#!python\npass\n");
    laptop.write(&format!("{SITE}/g.py"), "edited");
    assert_ne!(pack().1, name);
}

#[test]
fn conda_lists_its_urls_and_the_packages_of_pip() {
    let laptop = Laptop::new();
    let site = "micromamba/envs/bio/lib/python3.11/site-packages";
    laptop.install(site, "numpy-2", &[("INSTALLER", "conda")]);
    laptop.install(site, "six-1", &[]);
    laptop.write(&format!("{site}/old-1.egg-info/PKG-INFO"), "");
    laptop.add_conda("micromamba/envs/bio");
    laptop.write("micromamba/envs/bio/etc/conda/activate.d/jq.sh", "");
    laptop.write("micromamba/envs/bio/etc/conda/activate.d/own.sh", "export A=1");
    laptop.write("micromamba/envs/bio/conda-meta/state", r#"{"env_vars": {"B": "2", "HF_TOKEN": "pw"}}"#);
    assert_eq!(laptop.needs("micromamba run -n bio jq .").unwrap().launcher_words, 4);
    let plan = laptop.plan("conda run --name=bio --no-capture-output jq");
    assert!(plan.obstacle.unwrap().hint.unwrap().contains("--secret HF_TOKEN"));
    assert!(plan.manifest.variables["B"] == "2" && !plan.manifest.variables.contains_key("HF_TOKEN"));
    let Environment { packages, activation_scripts, .. } = plan.manifest.environment.unwrap();
    assert_eq!(packages.conda, ["https://conda.test/main/jq.conda#ab"]);
    assert_eq!(packages.pypi.iter().map(|package| &package.name).collect::<Vec<_>>(), ["six"]);
    assert_eq!((packages.glibc.as_deref(), activation_scripts), (Some("2.17"), vec!["activate/own.sh".to_owned()]));
}

#[test]
fn base_of_conda_is_only_for_nodes_without_the_program() {
    let mut laptop = Laptop::new();
    laptop.add_conda("conda");
    laptop.write("conda/pkgs/urls.txt", "");
    laptop.shell.variables.remove("VIRTUAL_ENV");
    laptop.set("CONDA_PREFIX", "~/conda");
    laptop.set("PATH", "~/conda/bin");
    assert_eq!(laptop.environment("jq .").unless_programs, ["jq"]);
    assert!(laptop.plan("jq .").obstacle.is_none(), "it needs no micromamba");
    assert!(!laptop.plan("make").has_environment());
}

#[test]
fn pixi_activates_its_own_environment_and_two_environments_are_refused() {
    let mut laptop = Laptop::new();
    laptop.write("project/.pixi/envs/test/etc/conda/activate.d/jq.sh", "");
    laptop.write("project/.pixi/envs/test/lib/python3.11/site-packages/old-1.egg-info/PKG-INFO", "");
    laptop.add_conda("project/.pixi/envs/test");
    let marker = r#"{"manifest_path": "~/project/pixi.toml", "environment_name": "test"}"#;
    laptop.write("project/.pixi/envs/test/conda-meta/pixi", marker);
    laptop.set("PATH", "~/project/.venv/bin:~/project/.pixi/envs/test/bin:~/tools");
    let plan = laptop.plan("jq .");
    assert_eq!(plan.manifest.launcher.join(" "), "pixi run --frozen -e test --");
    assert!(plan.manifest.environment.is_none() && plan.files.contains_key("bin/pixi"));
    assert!(laptop.needs("sh -c 'jq . | python'").unwrap_err().message.contains("only one environment"));
}

#[test]
fn python_path_leads_into_the_directory_of_the_job() {
    let mut laptop = Laptop::new();
    laptop.write("project/lib/six.py", "");
    laptop.set("PYTHONPATH", "~/project/lib:../project/lib::later:~/missing:../tools");
    assert_eq!(laptop.plan("python").manifest.variables["PYTHONPATH"], laptop.expanded("./lib:./lib::later:~/tools"));
}

#[test]
fn uv_run_and_pixi_run_are_refused_after_an_edit() {
    let laptop = Laptop::new();
    laptop.write("project/pyproject.toml", "");
    laptop.install("project/.pixi/envs/default/lib/python3.11/site-packages", "six-1", &[]);
    laptop.write("project/.pixi/envs/default/conda-meta/history", "");
    for (line, prefix, remedy) in [
        ("uv run x", ".venv", "`source .venv/bin/activate`"),
        ("pixi run x", ".pixi/envs/default", "`.pixi/envs/default/bin/python`"),
    ] {
        assert!(laptop.plan_with(line, false).is_ok());
        laptop.edit(&format!("project/{prefix}/lib/python3.11/site-packages/a/__init__.py"), "2");
        assert!(laptop.plan_with(line, false).unwrap_err().hint.unwrap().contains(remedy), "{line}");
    }
    assert_eq!(laptop.edits("uv run --active x"), ["a/__init__.py"]);
}

#[test]
fn pip_of_a_venv_needs_no_index() {
    let laptop = Laptop::new();
    laptop.install(SITE, "pip-23.0.1", &[]);
    let packages = laptop.environment("python").packages;
    assert!(packages.pypi.len() == 1 && packages.wheels[0].contains("/pip-23.0.1-"), "{packages:?}");
}

#[test]
fn shim_is_no_tool() {
    let laptop = Laptop::new();
    laptop.write("tools/uv", "#!/bin/sh\nexec pyenv exec uv");
    assert!(laptop.plan("python").obstacle.unwrap().hint.unwrap().contains("`pip install uv`"));
    laptop.write(".local/bin/uv", "\x7fELF");
    assert!(laptop.plan("python").obstacle.is_none());
}

#[test]
fn gpus_need_a_framework_that_can_use_them() {
    let laptop = Laptop::new();
    assert!(laptop.plan_with("python", true).is_ok());
    laptop.install(SITE, "torch-2.5.1+cpu", &[]);
    laptop.write(&format!("{SITE}/torch/version.py"), "cuda: Optional[str] = None\nhip: Optional[str] = None\n");
    assert!(laptop.plan_with("python", true).unwrap_err().message.contains("torch 2.5.1+cpu can use only the CPU"));
    assert!(laptop.plan_with("python", false).is_ok());
    laptop.install(SITE, "jaxlib-0.5", &[]);
    assert!(laptop.plan_with("python", true).is_err());
    laptop.install(SITE, "jax_cuda12_plugin-0.5", &[]);
    assert!(laptop.plan_with("python", true).is_ok());
}

#[test]
fn uv_run_with_gpus_is_judged_by_the_venv_of_its_project() {
    let laptop = Laptop::new();
    laptop.write("project/pyproject.toml", "");
    laptop.install(SITE, "torch-2.5.1+cpu", &[]);
    laptop.write(&format!("{SITE}/torch/version.py"), "cuda = None\n");
    assert!(laptop.plan_with("uv run train.py", true).unwrap_err().message.contains("only the CPU"));
    assert!(laptop.plan_with("uv run --extra cu124 train.py", true).is_ok());
}

#[test]
fn edited_added_and_deleted_files_travel_but_touched_ones_do_not() {
    let laptop = Laptop::new();
    let module = format!("{SITE}/a/__init__.py");
    laptop.install(SITE, "flockrun-1", &[("RECORD", "flockrun.pth,sha256=x,1")]);
    for name in ["flockrun.pth", "_virtualenv.pth", "a/__init__.py"] {
        laptop.edit(&format!("{SITE}/{name}"), "1");
    }
    assert!(laptop.edits("python").is_empty());
    laptop.edit(&module, "2");
    laptop.write(&format!("{SITE}/own.pth"), "import a");
    assert_eq!(laptop.edits("python"), ["a/__init__.py", "own.pth"]);
    let plan = laptop.plan("python");
    assert_eq!(plan.files["edits/lib/python3.11/site-packages/a/__init__.py"], laptop.path(&module));
    assert!(plan.description.unwrap().ends_with("with 2 changed files"));
    fs::remove_file(laptop.path(&module)).unwrap();
    assert_eq!(laptop.edits("python"), ["-a/__init__.py", "own.pth"]);
}

#[test]
fn edited_files_of_conda_travel_unless_pip_wrote_them_or_they_have_a_password() {
    let laptop = Laptop::new();
    let bio = "micromamba/envs/bio";
    let line = "conda run -n bio tool";
    let hash = data_encoding::HEXLOWER.encode(&sha256(b"old"));
    let record = serde_json::json!({"url": "https://conda.test/tool.conda", "paths_data": {"paths": [{"sha256": hash}]},
        "files": ["bin/tool", "etc/tool", "lib/python3.11/site-packages/a/__init__.py"]});
    laptop.write(&format!("{bio}/conda-meta/tool.json"), &record.to_string());
    laptop.install(&format!("{bio}/lib/python3.11/site-packages"), "a-2", &[]);
    for (name, content) in
        [("bin/tool", "old"), ("etc/tool", "old"), ("lib/python3.11/site-packages/a/__init__.py", "1")]
    {
        laptop.edit(&format!("{bio}/{name}"), content);
    }
    assert!(laptop.edits(line).is_empty());
    laptop.edit(&format!("{bio}/bin/tool"), "new");
    assert_eq!(laptop.edits(line), ["bin/tool"]);
    laptop.edit(&format!("{bio}/etc/tool"), "DB_PASSWORD=pw");
    let plan = laptop.plan(line);
    assert!(plan.obstacle.is_some() && !plan.files.contains_key("edits/etc/tool"));
    laptop.edit(&format!("{bio}/conda-meta/tool.json"), r#"{"url": "https://conda.test/tool-2.conda"}"#);
    assert_eq!(laptop.environment(line).packages.conda, ["https://conda.test/tool-2.conda"], "the summary is renewed");
}

#[test]
fn conda_never_chooses_an_environment_on_the_node() {
    let laptop = Laptop::new();
    laptop.add_conda("micromamba/envs/bio");
    for line in [
        "sh -c 'micromamba run -n bio python {}'",
        "bash -c 'conda activate bio && jq'",
        "time /opt/bin/mamba run -n bio jq",
        "conda run -n missing jq",
    ] {
        assert!(laptop.needs(line).unwrap_err().message.contains("an environment of the node"), "{line}");
    }
    assert!(laptop.needs("conda list").is_ok());
}

#[test]
fn inherited_index_stays_without_its_login() {
    let clean = without_index_logins("UV_INDEX", "lab=https://ana:pw@lab.test/simple /wheels");
    assert_eq!(clean.as_deref(), Some("lab=https://lab.test/simple /wheels"));
    assert_eq!(without_index_logins("UV_INDEX_LAB_PASSWORD", "pw"), None);
    assert_eq!(without_index_logins("REMOTE", "ssh://git@host").as_deref(), Some("ssh://git@host"));
}
