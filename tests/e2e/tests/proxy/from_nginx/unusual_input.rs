//! `hsm-proxy import nginx` with huge input and with unprintable characters.

use std::fs;
use std::process::Command;

use hsm_e2e::{CommandOutput, binary, run};

/// Imports the first of these files, which are given as name and content, with 1 GiB of memory.
fn import(files: &[(String, String)], options: &[&str]) -> CommandOutput {
    let directory = tempfile::tempdir().unwrap();
    for (name, content) in files {
        fs::write(directory.path().join(name), content).unwrap();
    }
    let mut command = Command::new("sh");
    command.args(["-c", "ulimit -v 1048576 && exec \"$@\"", "sh"]).arg(binary("hsm-proxy"));
    run(command.args(["import", "nginx"]).args(options).arg(directory.path().join(&files[0].0)))
}

fn server(directives: &str) -> Vec<(String, String)> {
    let common = "listen 443 ssl; server_name a.example; ssl_certificate /a.pem;";
    vec![("nginx.conf".to_owned(), format!("server {{ {common} {directives} }}"))]
}

#[test]
#[ignore = "slow"]
fn input_past_the_limits_is_refused_within_a_gibibyte() {
    let long = format!("set $a {};", "a".repeat(60_000));
    let doubling = (0..40).map(|n| (n.to_string(), format!("include {0}; include {0};", n + 1)));
    let locations: String = (0..20_000).map(|n| format!("location /{n} {{ root /a; }}")).collect();
    for (files, code, expected) in [
        (
            server(&format!("{long} set $b {}; return 200 $b;", "$a".repeat(20_000))),
            3,
            "$b is not available",
        ),
        (server(&format!("{long} return 200 {};", "$a".repeat(20_000))), 3, "longer than 64 KiB"),
        (server(&format!("{long}{}", "set $b $a;".repeat(20_000))), 64, "too much memory"),
        (server(&format!("{long} add_header a $a; {locations}")), 64, "too much memory"),
        (server(&format!("location ~ {} {{}}", "a".repeat(1 << 20))), 64, "longer than 64 KiB"),
        (server(&"a;".repeat(4 << 20)), 64, "too many directives"),
        (doubling.chain([("40".to_owned(), String::new())]).collect(), 64, "200000 times"),
    ] {
        let output = import(&files, &[]);
        assert_eq!(output.code, Some(code), "{expected}: {}", output.stderr);
        assert!(output.stderr.contains(expected), "{expected}: {}", output.stderr);
        assert_eq!(output.stdout.is_empty(), code == 64, "{expected}");
    }
}

#[test]
fn unprintable_characters_are_escaped_and_keep_their_meaning() {
    let odd = "\u{9b}\u{202e}\u{e0041}";
    let is_safe = |output: &CommandOutput| {
        !output.stdout.chars().chain(output.stderr.chars()).any(|c| odd.contains(c))
    };
    let files = server(&format!(
        "ssl_certificate_key /{odd}; root /{odd}; index x{odd} y;
         location /a {{ return 200 '\"\\\\\n{odd}'; }} location /b {{ {odd} on; }}"
    ));
    let [plain, json] = [&[][..], &["--json"]].map(|options| import(&files, options));
    assert!(is_safe(&plain) && is_safe(&json), "{}{}", plain.stdout, json.stdout);
    let json: serde_json::Value = serde_json::from_str(&json.stdout).unwrap();
    assert_eq!(json["keys"][0]["key"], format!("/{odd}"));
    for text in [plain.stdout.as_str(), json["configuration"].as_str().unwrap()] {
        let table: toml::Table = text.parse().unwrap();
        let tables = ["site", "route"].map(|name| table[name].as_array().unwrap());
        let first = |key: &str| tables.into_iter().flatten().find_map(|it| it.get(key)).unwrap();
        assert_eq!(first("to").as_str().unwrap(), format!("files:/{odd}"));
        assert_eq!(first("index")[0].as_str().unwrap(), format!("x{odd}"));
        assert_eq!(first("body").as_str().unwrap(), format!("\"\\\n{odd}"));
    }

    let failed = import(&server(&format!("include {odd};")), &[]);
    assert!(failed.code == Some(64) && is_safe(&failed), "{}", failed.stderr);
}
