//! The cost of large configurations, in the steps that they are charged.

use std::fs;

use super::*;
use crate::import::budget::MAX_STEPS;

/// Translates `text` after `spent` steps, and returns the steps that it adds.
fn steps(text: &str, spent: usize) -> Result<usize, InputError> {
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, text).unwrap();
    let input = include::load(file.path(), None)?;
    input.budget.step(spent);
    // The configurations refer to no files that exist.
    let parsers = Parsers { certificate_names: |_, _| None, first_unusable_password: |_| None };
    translate::translate(&input, None, parsers, Renewal::Acme)?;
    Ok(input.budget.steps() - spent)
}

/// Returns a server with `count` copies of `part`, in which `N` is a number.
fn server_with(part: &str, count: usize) -> String {
    let parts: String = (0..count).map(|n| part.replace('N', &format!("{n:03}"))).collect();
    let tls = "listen 443 ssl; ssl_certificate /a.pem; ssl_certificate_key /a.key;";
    format!("server {{ {tls} server_name a.example; {parts} }}")
}

#[test]
fn the_cost_is_in_proportion_to_the_locations() {
    for part in [
        r"location /N/ { root /N; } location ~ \.N$ { root /a; }",
        r"location /N/ { root /a; try_files $uri /a.html; } location ~ ^/N/a(.+) { return 204; }",
        r"rewrite ^/old/N$ /N permanent; location = /N { return 204; }",
        "location /N/ { auth_request /N; proxy_pass http://aN; }
         location = /N { internal; proxy_pass http://b; }",
    ] {
        let [small, large] = [10, 100].map(|count| steps(&server_with(part, count), 0).unwrap());
        assert!(large < 11 * small, "{part}: {small}, then {large}");
    }
}

#[test]
fn each_route_is_compared_with_a_limited_number_of_others() {
    let part = r"location /N/ { deny 10.0.0.1; root /a; } location = /N { root /a; }
                 location ~ \.N$ { deny 10.0.0.1; root /a; }";
    // Both sizes are beyond that limit.
    let [small, large] = [50, 150].map(|count| steps(&server_with(part, count), 0).unwrap());
    assert!(10 * large < 33 * small, "{small}, then {large}");
}

#[test]
fn an_import_that_runs_out_of_steps_at_any_point_has_no_result() {
    let text = server_with(
        r"deny 10.0.0.1; if ($request_method != GET) { return 405; } root /a;
          location /N/ { proxy_pass http://a; } location ~ \.N$ { try_files $uri /a.html; }",
        2,
    );
    let needed = steps(&text, 0).unwrap();
    assert!(steps(&text, MAX_STEPS - needed).is_ok());
    for left in (0..needed).step_by(needed / 50).chain([needed - 1]) {
        let error = steps(&text, MAX_STEPS - left).unwrap_err().to_string();
        assert!(error.contains("takes too long"), "{left}: {error}");
    }
}
