//! Tests that an option of `submit` has its effect with each source of jobs, or is refused.

use serde_json::{Value, json};

use super::{Home, stderr_of, stdout_of};

const FILES: [(&str, &str); 5] = [
    ("list", "a\nb\n"),
    ("job.json", r#"{"command": ["true"]}"#),
    ("array.json", r#"{"command": ["true"], "array": {"range": "1-9"}}"#),
    ("job.toml", "steps.a.run = 'true'"),
    ("array.toml", "steps.a = { run = 'true', array.range = '1-9' }"),
];

/// Returns the specs of a dry run in a directory with these files, or its error.
fn specs(files: &[(&str, &str)], arguments: &str) -> Result<Vec<Value>, String> {
    let home = Home::new();
    for (name, content) in files {
        let path = home.path().join(name);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, content).unwrap();
    }
    let words: Vec<&str> = ["submit", "--dry-run"].into_iter().chain(arguments.split(' ')).collect();
    let ran = home.flockwork(&words).current_dir(home.path()).assert();
    match ran.get_output().status.code() {
        Some(0) => Ok(serde_json::Deserializer::from_str(&stdout_of(&ran)).into_iter().map(Result::unwrap).collect()),
        Some(2) => Err(stderr_of(&ran)),
        other => panic!("{arguments}: exit code {other:?}: {}", stderr_of(&ran)),
    }
}

#[test]
fn option_has_its_effect_or_is_refused_with_each_source() {
    let commands = ["-- true", "-a list -- true", "--array 1-9 -- true", "--every 9s -- true"];
    let sources = commands.into_iter().chain(["-f job.json", "-f array.json", "-f job.toml", "-f array.toml"]);
    // Each letter belongs to a source: `y` for an effect, and `n` for a refusal.
    for (option, field, value, effects) in [
        ("--parallel=3", "/parallel", json!(3), "nyynnyny"),
        ("--halt=now,fail=2", "/halt", json!("now,fail=2"), "nyynnyny"),
        ("--tasks-per-job=2", "/array/tasks_per_job", json!(2), "nyynnyny"),
        ("--cron=@daily", "/schedule/cron", json!("@daily"), "ynnnynyy"),
        ("--array=4-5", "/array/range", json!("4-5"), "ynnnnnnn"),
        ("--retries=4", "/retries", json!(4), "yyyyyyyy"),
        ("--queue=q", "/queue/name", json!("q"), "yyyyyyyy"),
        ("--lost-after=7s", "/lost_after", json!("7s"), "yyyyyyyy"),
        ("--out=o", "/files_out", json!(["o"]), "ynnyyyyy"),
        ("--out=o --own-dir", "/files_out", json!(["o"]), "yyyyyyyy"),
    ] {
        for (source, effect) in sources.clone().zip(effects.chars()) {
            let found = specs(&FILES, &format!("{option} {source}")).map(|specs| specs[0].pointer(field).cloned());
            assert_eq!(
                found.clone().ok(),
                (effect == 'y').then(|| Some(value.clone())),
                "{option} {source}: {found:?}"
            );
        }
    }
}

#[test]
fn spec_of_a_file_is_sent_like_the_same_values_in_options() {
    let files = [("job.json", r#"{"command": ["true"], "timeout": 90, "memory": "1024MiB", "env": {}}"#)];
    let [of_file] = specs(&files, "-f job.json").unwrap().try_into().unwrap();
    let [of_options] = specs(&[], "--timeout 90 --mem 1024MiB -- true").unwrap().try_into().unwrap();
    for field in ["timeout", "memory", "env"] {
        assert_eq!(of_file[field], of_options[field], "{field}");
    }
}

#[test]
fn step_with_an_empty_table_of_stored_files_does_not_get_its_program() {
    let flow = "steps.a = { run = './train' }\nsteps.b = { run = './train', files_in = {} }";
    let steps = specs(&[("flow.toml", flow), ("train", "#!/bin/sh")], "-f flow.toml").unwrap();
    assert_eq!(steps.iter().map(|step| step["files_in"]["train"].is_object()).collect::<Vec<_>>(), [true, false]);
}

#[test]
fn halt_that_counts_is_refused_for_a_list_that_needs_several_arrays() {
    let long = format!("{}\n", "x".repeat(100)).repeat(12_000);
    for option in ["--retries 1", "--parallel 1", "--halt now,fail=1"] {
        assert_eq!(specs(&[("list", &long)], &format!("{option} -a list -- true")).unwrap().len(), 2);
    }
    for rule in ["now,fail=2", "soon,fail=1%", "now,success=1"] {
        let error = specs(&[("list", &long)], &format!("--halt {rule} -a list -- true")).unwrap_err();
        assert!(error.contains(rule) && error.contains("2 arrays"), "{error}");
    }
}

#[test]
fn line_is_the_last_argument_unless_it_says_where_the_task_runs() {
    for (options, command) in [
        ("--name {}", json!(["make", "{}"])),
        ("--cwd s{#}", json!(["make", "{}"])),
        ("-e A={braces}", json!(["make", "{}"])),
        ("--cwd {}", json!(["make"])),
        ("--image gcc:{}", json!(["make"])),
        ("--cwd {} --job-per-line", json!(["make"])),
    ] {
        assert_eq!(specs(&FILES, &format!("{options} -a list -- make")).unwrap()[0]["command"], command, "{options}");
    }
}

#[test]
fn directory_after_project_or_sync_is_refused() {
    for (arguments, complaint) in [
        ("--project . --wait -- true", "--project takes no value, such as `.`"),
        ("--sync code/ --array 1-3 -- true", "--sync takes no value, such as `code/`"),
    ] {
        let error = specs(&[("code/a", "")], arguments).unwrap_err();
        assert!(error.contains(complaint), "{error}");
    }
    assert_eq!(specs(&[("test/a", "")], "--sync -- test -e a").unwrap()[0]["command"][0], "test");
}

#[test]
fn braces_stay_in_a_job_without_tasks() {
    let [spec] = specs(&[], "-e CONFIG={} --cwd /{} -- find -exec {} {braces} ;").unwrap().try_into().unwrap();
    assert_eq!((&spec["env"]["CONFIG"], &spec["cwd"]), (&json!("{}"), &json!("/{}")));
    assert_eq!(spec["command"], json!(["find", "-exec", "{}", "{braces}", ";"]));
}

#[test]
fn each_number_gets_its_own_standard_input_unless_the_file_has_braces_in_its_name() {
    let files = [("in1", "one"), ("in2", "two"), ("all{}", "same")];
    let inputs = |options: &str| {
        let specs = specs(&files, &format!("--array 1-2 {options} -- cat"))?;
        Ok::<Value, String>(specs.iter().map(|spec| spec["stdin"].clone()).collect())
    };
    assert_eq!(inputs("--stdin in{}"), Ok(json!(["one", "two"])));
    assert_eq!(inputs("--stdin all{}"), Ok(json!(["same"])));
    assert!(inputs("--stdin in{} --parallel 1").unwrap_err().contains("--parallel cannot"));
}

#[test]
fn steps_get_local_files_and_their_program_from_the_directory_of_the_flow() {
    let flow = r#"
        steps.a = { run = "./train params.csv", files_in = ["params.csv"] }
        steps.b = { run = "cat part{}", array.range = "1-2", files_in = ["part{}"] }
        steps.c = { run = "a/built", files_from = ["a"] }
        steps.d = { run = "./train", cwd = "/opt" }
    "#;
    let files = ["sub/train", "sub/params.csv", "sub/part1", "sub/part2", "sub/a/built"].map(|name| (name, "text"));
    let mut steps = specs(&[&files[..], &[("sub/f.toml", flow)]].concat(), "-f sub/f.toml").unwrap();
    steps.sort_by_key(|step| step["name"].to_string());
    let names =
        |step: &Value| step["files_in"].as_object().into_iter().flatten().map(|(name, _)| name.clone()).collect();
    let names: Vec<Vec<String>> = steps.iter().map(names).collect();
    assert_eq!(names, [&["params.csv", "train"][..], &["part{}"], &[], &[]]);
    let error = specs(&[("sub/f.toml", flow), ("params.csv", "")], "-f sub/f.toml").unwrap_err();
    assert!(error.contains("step a") && error.contains("sub/params.csv"), "{error}");
}

#[test]
fn hook_comes_from_the_option_or_the_file_or_the_settings() {
    let more = [("settings", "on_end = 'default'"), ("own.toml", "on_end = 'own'\nsteps.a.run = 'true'")];
    for (arguments, hook) in [
        ("true", Some("default")),
        ("--on-end=given true", Some("given")),
        ("--on-end= true", None),
        ("-a list true", Some("default")),
        ("-a list --job-per-line true", None),
        ("-a list --job-per-line --on-end=given true", Some("given")),
        ("-f job.json", Some("default")),
        ("--every=9s -f job.toml", Some("default")),
        ("--every=9s -f own.toml", Some("own")),
        ("--every=9s -f own.toml --on-end=given", Some("given")),
        ("--every=9s -f own.toml --on-end=", None),
    ] {
        let spec = &specs(&[&FILES[..], &more].concat(), &format!("--config settings {arguments}")).unwrap()[0];
        assert_eq!((spec["on_end"].as_str(), spec.pointer("/steps/0/spec/on_end")), (hook, None), "{arguments}");
    }
}
