//! Tests that files and values give the same jobs however people save and type them, or a message that names the cause.

use serde_json::{Value, json};

use super::{Home, stderr_of, stdout_of};

/// Runs a command with these arguments on a file with this content, and returns its code and both outputs.
fn with_file(name: &str, content: &[u8], arguments: &str) -> (Option<i32>, String, String) {
    let home = Home::new();
    std::fs::write(home.path().join(name), content).unwrap();
    let mut command = home.flockwork(&arguments.split(' ').collect::<Vec<_>>());
    let input = if arguments.ends_with(" -") { content } else { b"" };
    let ran = command.current_dir(home.path()).write_stdin(input).assert();
    let general = |text: String| text.replace(home.path().to_str().unwrap(), "HOME");
    (ran.get_output().status.code(), general(stdout_of(&ran)), general(stderr_of(&ran)))
}

#[test]
fn files_of_windows_give_the_same_result() {
    let flow = "[steps.a]\nrun = '''\necho ü\n'''\n";
    for (text, arguments) in [
        ("a.txt\nü b\n", "submit --dry-run -a f -- wc"),
        ("{\"command\": [\"ü\"]}\n{\"command\": [\"b\"]}\n", "submit --dry-run -f f"),
        (flow, "submit --dry-run -f -"),
        ("name,city\nü,Bern\n", "parallel --dry-run --colsep , --header : echo {name} {city} :::: f"),
        ("[node]\nname = \"seven\"\n", "config show --config f"),
    ] {
        let plain = with_file("f", text.as_bytes(), arguments);
        assert_eq!(plain.0, Some(0), "{plain:?}");
        let windows = format!("\u{feff}{}", text.replace('\n', "\r\n"));
        let utf16: Vec<u8> = windows.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for saved in [windows.as_bytes(), &utf16] {
            assert_eq!(with_file("f", saved, arguments), plain, "{arguments}");
        }
    }
}

#[test]
fn blank_lines_make_no_tasks_and_keep_the_numbers_of_the_others() {
    let (_, spec, _) = with_file("f", b"a\n\n \t\nb\n\n", "submit --dry-run -a f -- rm -r work/{}");
    assert_eq!(serde_json::from_str::<Value>(&spec).unwrap()["array"], json!({"range": "1,4", "lines": ["a", "b"]}));
    let (_, specs, _) = with_file("f", b"a\n\nb\n", "submit --dry-run --job-per-line -a f -- rm -r work/{}");
    assert_eq!(specs.lines().count(), 2);
}

#[test]
fn errors_name_line_field_and_format() {
    for (name, content, expected) in [
        ("f", "{\"command\": [\"a\"]}\n\n{\"retries\": \"2\"}", "f, line 3, spec 2: retries: invalid type"),
        ("f", "{\"durability\": \"two\"}", "`majority`"),
        ("F.TOML", "[steps.a]\nrun = echo\n", "line 2"),
        ("f.toml", "[steps.a]\nrun = \"a\"\ntimeout = true\n", "step a: timeout: "),
        ("f.yaml", "steps:\n  a:\n    run: echo\n", "specs in JSON, and flows in TOML"),
    ] {
        let (code, _, error) = with_file(name, content.as_bytes(), &format!("submit --dry-run -f {name}"));
        assert!(code == Some(2) && error.contains(expected) && !error.contains("\\n"), "{error}");
    }
}

#[test]
fn tilde_in_the_data_directory_is_the_home_directory() {
    let (_, shown, _) = with_file("f", b"[node]\ndata_dir = '~/x'", "config show --config f");
    assert!(shown.contains("HOME/x"), "{shown}");
}

#[test]
fn part_of_a_path_takes_the_place_of_the_line_and_is_refused_for_a_row() {
    for (option, word) in [("-a", "{#stem}"), ("--job-per-line -a", "a")] {
        let (_, spec, _) = with_file("f", b"in/a.wav", &format!("submit --dry-run {option} f -- echo {{#stem}}"));
        assert_eq!(serde_json::from_str::<Value>(&spec).unwrap()["command"], json!(["echo", word]));
    }
    let (code, _, error) = with_file("f", b"file\na.wav", "submit --dry-run --table f -- echo {#stem}");
    assert!(code == Some(2) && error.contains("the input is a row"), "{error}");
}

#[test]
fn huge_or_endless_binary_is_refused_unread() {
    let huge = tempfile::NamedTempFile::new().unwrap();
    huge.as_file().set_len(70 << 30).unwrap();
    for (path, expected) in [(huge.path().to_str().unwrap(), "may have 2 GiB"), ("/dev/zero", "no file")] {
        let (code, _, error) = with_file("f", b"", &format!("upgrade --binary {path}"));
        assert!(code == Some(2) && error.contains(expected), "{error}");
    }
}
