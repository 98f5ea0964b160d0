//! Tests commands about many jobs, the input of jobs, and nodes with the same name.

use serde_json::{Value, json};

use crate::{FakeNode, Home, json_reply, stderr_of, stdout_of, unused_address};

const ONE: &str = "00000000000000000000000000000001";
const TWO: &str = "00000000000000000000000000000002";
const THREE: &str = "00000000000000000000000000000003";

/// A fake node with three jobs: one is pending, one is running, and one has failed.
fn node() -> FakeNode {
    FakeNode::new(|line, _, body| {
        let list = |ids: &[&str]| {
            let jobs: Vec<Value> = ids.iter().map(|id| json!({"id": id, "state": "pending"})).collect();
            json_reply(200, &json!({"jobs": jobs, "next_cursor": null}))
        };
        match line.split('?').next().unwrap() {
            "GET /v1/jobs" if line.contains("state=pending") => list(&[ONE]),
            "GET /v1/jobs" if line.contains("state=running") => list(&[TWO]),
            "GET /v1/jobs" if line.contains("state=failed") => list(&[THREE, ONE]),
            "POST /v1/jobs/cancel" | "POST /v1/jobs/retry" => {
                let asked: Value = serde_json::from_slice(body).unwrap();
                let answer = |id: &Value| match id.as_str() {
                    Some(THREE) => json!({"id": id, "error": {"code": "not_found", "message": "no such job"}}),
                    _ => json!({"id": id, "state": "cancelled"}),
                };
                let answers: Vec<Value> = asked["jobs"].as_array().unwrap().iter().map(answer).collect();
                json_reply(207, &json!({"jobs": answers}))
            }
            _ => json_reply(500, &json!({})),
        }
    })
}

#[test]
fn several_jobs_are_cancelled_by_one_request() {
    let node = node();
    let home = Home::new();
    let assert = home.flockwork(&["cancel", "--addr", &node.addr(), "--reason", "x", ONE, THREE, TWO]).assert().code(3);
    assert_eq!(stdout_of(&assert), format!("{ONE}  cancelled\n{TWO}  cancelled\n"));
    assert_eq!(stderr_of(&assert), "error: no such job\n");
    assert_eq!(node.asked(), ["POST /v1/jobs/cancel"]);
    assert_eq!(node.bodies(), [json!({"jobs": [ONE, THREE, TWO], "reason": "x"})]);
}

#[test]
fn cancel_by_filter_needs_a_filter_and_confirmation() {
    let (node, home) = (node(), Home::new());
    let cancel = |arguments: &[&str]| {
        let addr = node.addr();
        home.flockwork(&[&["cancel", "--addr", &addr], arguments].concat()).assert()
    };
    cancel(&[]).code(2);
    cancel(&["--yes"]).code(2);
    cancel(&["--name", "", "--yes"]).code(2);
    cancel(&["--name", "x", "--yes", ONE]).code(2);
    cancel(&["--state", "failed", "--yes"]).code(2);
    assert_eq!(node.asked(), [""; 0]);
    let refused = cancel(&["--name", "render*"]).code(2);
    assert!(stderr_of(&refused).contains("match 2 jobs") && stderr_of(&refused).contains("--yes"));
    assert!(!node.asked().iter().any(|line| line.starts_with("POST")));
    let done = cancel(&["--name", "render*", "--yes", "-o", "id"]).code(0);
    assert_eq!(stdout_of(&done), format!("{ONE}\n{TWO}\n"));
    assert_eq!(node.asked()[0], "GET /v1/jobs?state=pending&name=render*&limit=1000");
}

#[test]
fn retry_by_filter_selects_failed_jobs() {
    let (node, home) = (node(), Home::new());
    let assert = home.flockwork(&["retry", "--addr", &node.addr(), "--name", "r*"]).assert().code(3);
    assert_eq!(stdout_of(&assert), format!("{ONE}\n"));
    assert_eq!(node.asked(), ["GET /v1/jobs?state=failed&name=r*&limit=1000", "POST /v1/jobs/retry"]);
}

#[test]
fn each_refused_job_has_its_own_error() {
    let refused = json!({"error": {"code": "conflict", "message": "the key was used"}});
    let node = FakeNode::new(move |_, _, _| json_reply(409, &json!({"jobs": [refused, refused]})));
    let mut command = Home::new().flockwork(&["submit", "-f", "-", "--addr", &node.addr()]);
    let assert = command.write_stdin("{\"command\": [\"true\"]}\n".repeat(2)).assert().code(4);
    assert_eq!(stderr_of(&assert), "error: the key was used\nerror: the key was used\n");
}

#[test]
fn logs_of_several_jobs_are_shown_in_order() {
    let node = FakeNode::new(|line, _, _| {
        let id = line.split(['/', '?']).nth(3).unwrap_or_default().to_owned();
        if !line.contains("/logs") {
            return json_reply(200, &json!({"id": id, "state": "succeeded"}));
        }
        let piece = json!({"stream": "stdout", "attempt": 1, "offset": 0, "text": format!("{}\n", &id[31..])});
        crate::reply(200, format!("{piece}\n{{\"end\":true,\"state\":\"succeeded\"}}\n"))
    });
    let home = Home::new();
    let assert = home.flockwork(&["logs", "--addr", &node.addr(), ONE, TWO]).assert().code(0);
    assert_eq!(stdout_of(&assert), "1\n2\n");
    let assert = home.flockwork(&["logs", "-o", "jsonl", "--addr", &node.addr(), ONE, TWO]).assert().code(0);
    assert_eq!(stdout_of(&assert).lines().next(), Some(&*json!({"job": ONE}).to_string()));
}

// --- Input ---

#[test]
fn option_i_passes_the_input_and_a_loop_keeps_its_own() {
    let home = Home::new();
    let spec = |arguments: &[&str]| -> Value {
        let assert = home.flockwork(arguments).write_stdin("hello").assert().code(0);
        serde_json::from_str(&stdout_of(&assert)).unwrap()
    };
    assert_eq!(spec(&["run", "--dry-run", "-i", "--", "cat"])["stdin"], "hello");
    assert_eq!(spec(&["submit", "--dry-run", "-i", "--", "cat"])["stdin"], "hello");
    let program = assert_cmd::cargo::cargo_bin("flockwork");
    let each = format!("seq 3 | while read x; do {} run --dry-run -- echo $x; done", program.display());
    let output = std::process::Command::new("bash").args(["-c", &each]).env("HOME", home.path()).output().unwrap();
    assert_eq!(String::from_utf8_lossy(&output.stdout).matches("\"command\"").count(), 3);
}

#[test]
fn too_large_input_is_an_error_with_the_limit() {
    for input in [vec![b'x'; (1 << 20) + 1], vec![b'\n'; 1_000_000], vec![0xff; 1_000_000]] {
        let mut command = Home::new().flockwork(&["run", "--addr", &unused_address(), "-i", "--", "wc"]);
        let assert = command.write_stdin(input).assert().code(2);
        let stderr = stderr_of(&assert);
        assert!(
            stderr.contains("at most 1 MiB") && stderr.contains("hint: put the input where every node"),
            "{stderr}"
        );
    }
}

#[test]
fn each_line_can_name_the_input_file_of_its_job() {
    let home = Home::new();
    let (one, two) = (home.path().join("one 1.txt"), home.path().join("two 2.txt"));
    std::fs::write(one, "{} stays").unwrap();
    std::fs::write(two, "second").unwrap();
    let file = format!("{}/{{}} {{#}}.txt", home.path().display());
    let submit = |arguments: &[&str], lines: &str| {
        let mut command = home.flockwork(&[&["submit", "--dry-run", "-a", "-"], arguments].concat());
        command.write_stdin(lines.to_owned()).assert()
    };
    let specs = stdout_of(&submit(&["--stdin", &file, "--", "cat"], "one\ntwo\n").code(0));
    let specs: Vec<Value> = specs.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    assert_eq!((&specs[0]["stdin"], &specs[0]["command"]), (&json!("{} stays"), &json!(["cat"])));
    assert_eq!(specs[1]["stdin"], "second");
    assert!(stderr_of(&submit(&["--stdin", &file, "--", "cat"], "three\n").code(2)).contains("three 1.txt"));
    let both = stderr_of(&submit(&["-i", "--", "cat"], "one\n").code(2));
    assert!(both.contains("cannot be both --arg-file - and"), "{both}");
}

// --- Nodes with the same name ---

#[test]
fn live_node_is_preferred_over_a_down_one_with_the_same_name() {
    let nodes = |states: [&'static str; 2]| {
        FakeNode::new(move |line, _, _| {
            let node = |id: &str, state: &str| json!({"id": id, "name": "n1", "state": state});
            match line {
                "GET /v1/nodes" => {
                    json_reply(200, &json!({"nodes": [node("0000000a", states[0]), node("0000000b", states[1])]}))
                }
                _ => json_reply(404, &json!({"error": {"code": "not_found", "cause": null, "message": "enough"}})),
            }
        })
    };
    let home = Home::new();
    for (command, states, chosen) in [
        ("impact", ["down", "alive"], "GET /v1/nodes/0000000b/impact"),
        ("impact", ["suspect", "left"], "GET /v1/nodes/0000000a/impact"),
        ("forget", ["down", "alive"], "DELETE /v1/nodes/0000000a"),
    ] {
        let node = nodes(states);
        home.flockwork(&[command, "n1", "--addr", &node.addr()]).assert().code(3);
        assert_eq!(node.asked().last().unwrap(), chosen);
    }
    let both_live = nodes(["alive", "draining"]);
    let refused = home.flockwork(&["impact", "n1", "--addr", &both_live.addr()]).assert().code(2);
    assert!(stderr_of(&refused).contains("0000000a (alive), 0000000b (draining)"), "{}", stderr_of(&refused));
}

// --- Failures ---

#[test]
fn submit_explains_why_jobs_failed() {
    let node = FakeNode::new(|line, _, body| match line {
        "POST /v1/jobs" => {
            let specs: Vec<Value> = serde_json::from_slice(body).unwrap();
            let job = |at: usize| json!({"id": format!("{:x}{:0>31}", at % 16, at), "state": "pending"});
            json_reply(201, &json!({"jobs": (0..specs.len()).map(job).collect::<Vec<_>>()}))
        }
        _ if line.contains("/logs") => crate::reply(200, "first\nlast words\n\n"),
        _ => {
            let id = line.split('/').nth(3).unwrap();
            let reason = if id.starts_with('2') { "no such program" } else { "exit code 3" };
            let attempt = json!({"number": 1, "phase": "failed", "reason": reason});
            json_reply(200, &json!({"id": id, "state": "failed", "name": "get", "attempts": [attempt]}))
        }
    });
    // Each line names the input of a job of its own.
    let jobs = ["submit", "-a", "-", "--stdin", "{}", "--name", "get {#}", "--wait", "--addr", &node.addr(), "--", "x"];
    let assert = Home::new().flockwork(&jobs).write_stdin("/dev/null\n".repeat(12)).assert().code(1);
    let stderr = stderr_of(&assert);
    for part in [
        "0 of 12 succeeded, 12 failed",
        "most frequent reason (11 jobs): exit code 3",
        ": last words\n",
        "more: flockwork ps --state failed --name 'get *'",
    ] {
        assert!(stderr.contains(part), "{part} is missing in:\n{stderr}");
    }
    assert_eq!(stderr.matches("  failed: ").count(), 10);
}

#[test]
fn invalid_values_are_named_with_the_allowed_ones() {
    let home = Home::new();
    for (arguments, expected) in [
        (&["run", "--slots", "0", "--", "x"][..], "--slots 0: must be 1 or more"),
        (&["run", "--ttl", "1m", "--", "x"], "--ttl `1m`: must be at least 10m"),
        (&["run", "--slots", "x", "--", "x"], "'x' for '--slots <N>': it must be a whole number"),
        (&["attach", "last"], "flockwork has no `attach`; `flockwork exec -it ID"),
        (&["submit", "-t", "--", "x"], "`flockwork submit` has no `-t`; only `flockwork run -it`"),
    ] {
        let assert = home.flockwork(arguments).assert().code(2);
        assert!(stderr_of(&assert).contains(expected), "{}", stderr_of(&assert));
    }
}

// --- Flows ---

#[test]
fn steps_of_a_flow_above_1_mib_are_sent_after_those_that_they_name() {
    let node = FakeNode::new(|_, _, body| {
        if body.is_empty() {
            return json_reply(200, &json!({"nodes": [{"id": "0000000a", "state": "alive"}]}));
        }
        let body: Value = serde_json::from_slice(body).unwrap();
        let answer = |spec: &Value| {
            let number =
                ["extract", "train", "report"].iter().position(|name| spec["name"].as_str().unwrap().ends_with(name));
            json!({"id": format!("{:032x}", number.unwrap() + 1), "state": "pending"})
        };
        match body.as_array() {
            Some(specs) => json_reply(201, &json!({"jobs": specs.iter().map(answer).collect::<Vec<_>>()})),
            None => json_reply(201, &answer(&body)),
        }
    });
    let home = Home::new();
    let flow = home.path().join("flow.toml");
    std::fs::write(
        &flow,
        format!(
            "name = 'nightly'\n[steps.extract]\nrun = './extract > rows'\nstdin = '{input}'\n[steps.train]\ncommand = ['./train']\n\
             after = ['extract']\nretries = 2\nstdin = '{input}'\n[steps.report]\nrun = './report'\nafter = ['extract', 'train:any']\n",
            input = "x".repeat(600 << 10)
        ),
    )
    .unwrap();
    let submit = ["submit", "-f", flow.to_str().unwrap(), "--key", "today", "--addr", &node.addr()];
    assert_eq!(stdout_of(&home.flockwork(&submit).assert().code(0)), format!("{ONE}\n{TWO}\n{THREE}\n"));
    let sent = node.bodies();
    assert_eq!(
        (&sent[0]["command"], &sent[0]["key"]),
        (&json!(["sh", "-c", "./extract > rows"]), &json!("today/extract"))
    );
    assert_eq!((&sent[1]["after"], &sent[1]["retries"]), (&json!([ONE]), &json!(2)));
    assert_eq!(sent[2]["after"], json!([ONE, format!("{TWO}:any")]));

    std::fs::write(&flow, "[steps.a]\nrun = \"a\"\nafter = [\"b\"]\n[steps.b]\nrun = \"b\"\nafter = [\"a\"]\n")
        .unwrap();
    let refused = stderr_of(&home.flockwork(&submit).assert().code(2));
    assert!(refused.contains("a -> b -> a"), "{refused}");
    assert_eq!(node.bodies().len(), 3, "a refused flow submits nothing");
}

#[test]
fn long_cancel_ends_all_waiting_jobs_before_a_running_one() {
    let ids: Vec<String> = (1..=1_500).map(|id| format!("{id:032x}")).collect();
    let node = FakeNode::new(|_, _, body| {
        let asked: Value = serde_json::from_slice(body).unwrap();
        let answer = |id: &Value| json!({"id": id, "state": if id == TWO { "running" } else { "cancelled" }});
        json_reply(200, &json!({"jobs": asked["jobs"].as_array().unwrap().iter().map(answer).collect::<Vec<_>>()}))
    });
    let assert = Home::new().flockwork(&["cancel", "--addr", &node.addr(), "-o", "id"]).args(&ids).assert().code(0);
    assert_eq!(stdout_of(&assert).lines().collect::<Vec<_>>(), ids);
    let summary = |body: &Value| (body["jobs"].as_array().unwrap().len(), body["skip_running"] == true);
    assert_eq!(node.bodies().iter().map(summary).collect::<Vec<_>>(), [(1_000, true), (500, true), (1, false)]);
}
