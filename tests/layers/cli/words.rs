//! Tests that a user's text stays text in the script of a shell, and that a value with a likelier meaning is refused.

use std::fs;

use flockwork_model::array::{task_spec, template};
use flockwork_model::spec::Spec;
use serde_json::{Value, json};

use super::{Home, stderr_of, stdout_of};

const AWKWARD: [&str; 8] =
    ["reads copy", "it's", "say \"hi\"", "$(touch mark)", "`touch mark`;*", "a\\b  c\\", "x -- y", "plain"];

/// Runs `submit --dry-run` in a directory with the file `f`. Returns the specs, or the refusal.
fn submit(home: &Home, content: &str, options: &str, command: &[&str]) -> Result<Vec<Value>, String> {
    let dir = home.path().join("work");
    fs::create_dir_all(&dir).unwrap();
    fs::write(dir.join("f"), content).unwrap();
    let words = ["submit", "--dry-run"].into_iter().chain(options.split(' ')).chain(command.iter().copied());
    let ran = home.flockwork(&words.collect::<Vec<_>>()).current_dir(dir).assert();
    match ran.get_output().status.code() {
        Some(0) => Ok(serde_json::Deserializer::from_str(&stdout_of(&ran)).into_iter().map(Result::unwrap).collect()),
        Some(2) => Err(stderr_of(&ran)),
        code => panic!("{code:?}: {}", stderr_of(&ran)),
    }
}

/// Runs the command of each job and task, without the variables of its spec, as behind `sudo`.
fn outputs(home: &Home, specs: Vec<Value>) -> Vec<String> {
    let mut jobs = Vec::new();
    for spec in specs {
        let spec: Spec = serde_json::from_value(spec).unwrap();
        match &spec.array {
            Some(array) => jobs.extend(array.lines.iter().map(|line| task_spec(&template(&spec), 1, line))),
            None => jobs.push(spec),
        }
    }
    let run = |job: Spec| {
        let mut command = std::process::Command::new(&job.command[0]);
        String::from_utf8(command.args(&job.command[1..]).current_dir(home.path()).output().unwrap().stdout).unwrap()
    };
    jobs.into_iter().map(run).collect()
}

#[test]
fn line_stays_one_word_in_all_quotes() {
    let home = Home::new();
    for (shell, script, form) in [
        ("sh", "printf '<%s>' x{}y", "<x@y>"),
        ("sh", "printf '<%s>' '{}' \"{}\"", "<@><@>"),
        ("sh", "printf '<%s>' \"$(printf %s 'x{}y')\" \"`printf %s x{}y`\"", "<x@y><x@y>"),
        ("sh", "printf '<%s>' \"${}\" \"\\{}\" {{}}", "<$@><\\@><{@}>"),
        ("sh", ": <<'A' <<-B\nit's\nA\n\t\"\n\tB\nprintf %s {}", "@"),
        ("sh", "tr -d '\\n' <<END\nx{}y\nEND", "x@y"),
        ("sh", "# it's {}\n: \\' \"'\" $((1 + (2))); printf %s {}", "@"),
        ("sh", "f() { printf '<%s>' {} $1; }; set -- own; f $1", "<@><own>"),
        ("bash", "printf '<%s>' $'\\'{}\\t'", "<'@\t>"),
    ] {
        let specs = submit(&home, &AWKWARD.join("\n"), "-a f --", &[shell, "-c", script]).unwrap();
        assert_eq!(outputs(&home, specs), AWKWARD.map(|line| form.replace('@', line)), "{script}");
    }
    assert!(!home.path().join("mark").exists());
}

#[test]
fn all_sources_of_tasks_quote_and_keep_the_arguments_of_the_user() {
    let home = Home::new();
    let script = "printf '<%s>' {} \"$0\" \"$@\"";
    let command = ["env", "-u", "X", "bash", "-euo", "pipefail", "-c", script, "me", "one"];
    let (lines, expected) = (AWKWARD.join("\n"), AWKWARD.map(|line| format!("<{line}><me><one>")));
    let spec = json!({"command": command, "array": {"lines": AWKWARD}});
    let flow = toml::to_string(&json!({"steps": {"a": spec}})).unwrap();
    for (content, options, command) in [
        (&lines, "-a f --", &command[..]),
        (&lines, "--own-dir --cache -a f --", &command),
        (&lines, "--job-per-line -a f --", &command),
        (&spec.to_string(), "-f f", &[]),
        (&flow, "-f f", &[]),
    ] {
        let specs = submit(&home, content, options, command).unwrap();
        let again = submit(&home, &json!(specs).to_string(), "-f f", &[]).unwrap();
        assert_eq!(again[0]["command"], specs[0]["command"], "{options}");
        assert_eq!(outputs(&home, specs), expected, "{options}");
    }
}

#[test]
fn cells_and_parts_of_a_path_stay_text() {
    let home = Home::new();
    let script = "printf '<%s>' {a} '{it's}' {e} $(({n} + 1)) $# $0";
    let specs = submit(&home, "a,it's,e,n\nTom & Jerry (1940),$HOME,,1\n", "--table f --", &["sh", "-c", script]);
    assert_eq!(outputs(&home, specs.unwrap()), ["<Tom & Jerry (1940)><$HOME><><2><0><sh>"]);
    let flow =
        "[steps.a]\nrun = '''dir=ab; printf '<%s>' ${#dir} {#dir} '{#stem}' '''\narray.lines = [\"a b/it's.wav\"]";
    assert_eq!(outputs(&home, submit(&home, flow, "-f f", &[]).unwrap()), ["<2><a b><it's>"]);
}

#[test]
fn command_stays_as_written_if_nothing_needs_quotes() {
    let home = Home::new();
    for (lines, command) in [
        ("a.txt\n\n-3\nü\n", &["sh", "-c", "wc {} $(({} + 1))"][..]),
        ("echo a; echo b\n", &["sh", "-c", "{}"]),
        ("a b\n", &["bash", "train.sh", "-c", "conf/{}"]),
        ("a b\n", &["sh", "-c", "wc \"$1\"", "sh", "{}"]),
    ] {
        assert_eq!(submit(&home, lines, "--own-dir --cache -a f --", command).unwrap()[0]["command"], json!(command));
    }
    let jobs = submit(&home, "a\nb c\n", "--job-per-line -a f --", &["sh", "-c", "wc {}"]).unwrap();
    assert_eq!(jobs[0]["command"], json!(["sh", "-c", "wc a"]));
}

#[test]
fn line_of_options_must_say_how_many_words_it_is() {
    let home = Home::new();
    let with = |script| submit(&home, "--lr 0.1 --seed 2\n", "-a f --", &["sh", "-c", script]);
    assert!(with("printf '<%s>' {}").unwrap_err().contains("write $(echo {}) for several words, or \"{}\" for one"));
    assert_eq!(outputs(&home, with("printf '<%s>' $(echo {})").unwrap()), ["<--lr><0.1><--seed><2>"]);
    assert_eq!(outputs(&home, with("printf '<%s>' \"{}\"").unwrap()), ["<--lr 0.1 --seed 2>"]);
}

#[test]
fn doubtful_values_are_refused_with_spellings_that_work() {
    let home = Home::new();
    fs::write(home.path().join("above"), "").unwrap();
    fs::create_dir(home.path().join("work")).unwrap();
    fs::write(home.path().join("work/a=f"), "").unwrap();
    let here = home.path().canonicalize().unwrap().join("work").display().to_string();
    let table = "lr,batch size\n1,2\n";
    // In each line, `@` stands for the refused spelling, and then for each accepted one. A tab is a blank within a word.
    for (content, line, refused, message, accepted) in [
        ("", "--timeout @ true", "30M", "write 30m or 30months", &["30m", "30months", "1month", "1H30M"][..]),
        ("{\"command\": [\"a\"], \"delay\": \"@\"}", "-f f", "5M", "write 5m or 5months", &["5m"]),
        ("", "--mem @ true", "4096", "write 4096MiB", &["4096MiB", "4096B", "0", "2000000000"]),
        ("[steps.a]\nrun = 'a'\nmemory = @", "-f f", "512", "memory: 512 needs a unit", &["'512MiB'"]),
        ("", "--array @ true", "1:10", "write 1-10", &["1-10", "1", "1-10:2"]),
        ("", "--checkpoint @ true", "state*", "taken literally", &["state/", "state~"]),
        ("", "--overlap allow @ true", "--hold", "add --cron or --every", &["--every=1h"]),
        ("", "--array 1-2 @ --out r true", "--cwd=/tmp", "each other's files", &["--own-dir"]),
        ("a.wav", "-a f -- sh -c cp\t{}\t@", "{.}.mp3", "write {#dir}/{#stem}", &["{#stem}", "{''.}", "'{{.}}'"]),
        ("a", "-a f -- @ cp {} {/}", "env", "write {#base}", &["parallel"]),
        ("a b", "-a f -- sh -c @", "echo\t$(({}))", "export X={};", &["export\tX={};\techo\t$((X))"]),
        ("a b", "-a f -- sh -c cat\t<<@\n{}\nEND", "'END'", "here-document", &["END"]),
        ("", "-- sh -c a\t@log;\tb", "&>", "in the background", &["2>&1\t>", "&\t>"]),
        (table, "--table f -- echo {lr} @", "{lr:.3f}", "write {lr}", &["{\tlr:.3f}", "f\"{lr:.3f}\"", "{lr:.lr}"]),
        (table, "--table f -- echo @", "{batch\tsise}", "write {batch size}", &["{batch\tsize}", "{print\tlr}"]),
        ("a,b\n0,1\n@\n", "--table f -- echo {a}", "1,5,", "line 3: it has 3 cells", &["\"1,5\",", "1,5"]),
        ("", "--in @ true", "a=f", "both a=f and f exist", &["./a=f", "a=./f"]),
        ("", "--sync -- cat @", "../above", "env -C work", &["./../above", "../new", "cd\tsub;\tcat\t../above"]),
        ("", "--sync -- cat @", "HERE/f", "write ./f", &["./f", "HERE//f", "HERE/.venv/bin/python"]),
    ] {
        let with = |value: &str| {
            let words: Vec<String> = line.split(' ').map(|word| word.replace('@', value).replace('\t', " ")).collect();
            let words: Vec<String> = words.iter().map(|word| word.replace("HERE", &here)).collect();
            let words: Vec<&str> = words.iter().map(String::as_str).collect();
            submit(&home, &content.replace('@', value), words[0], &words[1..])
        };
        let refusal = with(refused).expect_err(line);
        assert!(refusal.contains(message), "{line}: {refusal}");
        for value in accepted {
            assert_eq!(with(value).err(), None, "{line} with {value}");
        }
    }
}

#[test]
fn step_takes_the_paths_that_the_options_take() {
    let home = Home::new();
    let flow = "[steps.a]\nrun = 'true'\nfiles_out = ['./model', '.']\ncheckpoint = 'state/'";
    let of_options = submit(&home, "", "--out ./model --out . --checkpoint state/ true", &[]).unwrap();
    for specs in [submit(&home, flow, "-f f", &[]).unwrap(), of_options] {
        assert_eq!((&specs[0]["files_out"], &specs[0]["checkpoint"]), (&json!(["model", "**"]), &json!("state")));
    }
}
