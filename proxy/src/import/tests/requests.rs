//! Locations, scripts, access control and the settings of requests.

use super::*;

const PASS: &str = "proxy_set_header Host $host; proxy_pass";

#[test]
fn proxy_pass_replaces_the_location_only_if_it_has_a_path() {
    Imported::server(&format!(
        "location / {{ {PASS} http://a; }}
         location /b/ {{ {PASS} http://b/; }}
         location /c {{ {PASS} http://unix:/c.sock:/v; }}
         location = /d {{ {PASS} http://d/e; }}
         location /f {{ set $u http://f; rewrite ^/f/(.*)$ /g/$1 break; {PASS} $u; }}
         location ~ ^/h/ {{ rewrite ^/h(/.*) $1 break; {PASS} http://h; }}
         location /i/ {{ deny all; {PASS} http://i; }}"
    ))
    .assert_outcomes(&[
        ("/x", "http://a"),
        ("/b/x?y", "http://b /x?y"),
        ("/b?y", "301 /b/?y"),
        ("/cx", "unix:/c.sock /vx"),
        ("/d", "http://d /e"),
        ("/f/x", "http://f /g/x"),
        ("/fx", "http://f"),
        ("/h/x", "http://h /x"),
        ("/i", "301 /i/"),
    ]);
}

#[test]
fn return_and_rewrite_redirect() {
    Imported::server(
        r"rewrite ^/page\.html$ /page? redirect;
          location ^~ /page { return 202; }
          location /a { rewrite ^/(.*)$ https://b.example/$1 permanent; }
          location /b { return $scheme://b.example$request_uri; }",
    )
    .assert_outcomes(&[
        ("/page.html?q", "302 /page"),
        ("/page", "202"),
        ("/a/x?q", "301 https://b.example/a/x?q"),
        ("/b?q", "302 https://b.example/b?q"),
    ]);
}

#[test]
fn a_condition_of_the_server_is_one_route() {
    let imported = Imported::server(
        "if ($http_x_key != s3cret) { return 403; } if ($request_uri ~ ^/old) { return 301 /new; }
         location = /a { return 201; } location ^~ /b { return 202; }",
    );
    let table = imported.table();
    let routes = table["route"].as_array().unwrap();
    assert_eq!(routes.len(), 4, "{}", imported.text);
    assert_eq!(routes[0]["match-headers"][0].as_str(), Some("not x-key: ^s3cret$"));
    imported.assert_outcomes(&[("/a", "403"), ("/b", "403"), ("GET /a x-key:s3cret", "201")]);
}

#[test]
fn too_many_combinations_of_conditions_are_refused() {
    let tests: String = (0..11).map(|n| format!("if ($arg_a{n}) {{ gzip on; }}")).collect();
    let imported = Imported::server(&format!("location / {{ {tests} return 200; }}"));
    imported.assert_note("more than 2000 combinations");
    imported.assert_outcomes(&[("/", "403")]);
}

#[test]
fn conditions_select_methods_and_headers() {
    Imported::server(
        r#"if ($http_user_agent ~* "bad bot|crawler") { return 429; }
           if ($request_method !~ ^(GET|HEAD|PUT|POST)$) { return 405; }
           if ($scheme != https) { return 500; }
           if ($server_port = 80) { return 500; }
           if ($ssl_protocol = "") { return 500; }
           location /a { if ($request_method != GET) { return 406; } return 201; }
           location /b { if ($http_x_token != "a.b") { return 401; } return 202; }
           location /c { limit_except GET { deny all; } return 203; }"#,
    )
    .assert_outcomes(&[
        ("/a", "201"),
        ("HEAD /a", "406"),
        ("PATCH /a", "405"),
        ("GET /a user-agent:Crawler/1", "429"),
        ("GET /b x-token:a.b", "202"),
        ("GET /b x-token:a-b", "401"),
        ("/b", "401"),
        ("GET /b x-token:other x_token:a.b", "401"),
        ("HEAD /c", "203"),
        ("PUT /c", "403"),
    ]);
}

#[test]
fn a_block_inherits_a_list_only_if_it_has_none() {
    let server = |location: &str| {
        Imported::server(&format!(
            "add_header A 1; add_header B ${{host}}x always; proxy_set_header Host $host;
             proxy_set_header X-A $remote_addr; allow 10.0.0.0/8; deny all; gzip on;
             location / {{ {location} }}"
        ))
    };
    server("proxy_pass http://a;").assert_settings(
        "/",
        "to = 'http://a'\nappend-headers = ['on-success A: 1', 'B: ${host}x']\n\
         allow = ['10.0.0.0/8']\n\
         add-request-headers = ['X-A: $remote_addr']\nbody-bytes = '1MiB'\ncompress = ['gzip']\n\
         buffer-requests = true\nbuffer-responses = true",
        &["deny"],
    );
    let nested = server("proxy_pass http://a; location /b { root /b; }");
    nested.assert_settings("/b", "to = 'files:/b'\nallow = ['10.0.0.0/8']", &[]);
    let own =
        "proxy_pass http://c:80; add_header C 3; proxy_set_header X-B ''; allow all; gzip off;
               client_max_body_size 0; proxy_buffering off;";
    server(own).assert_settings(
        "/",
        "append-headers = ['on-success C: 3']\nremove-request-headers = ['X-B']",
        &["allow", "compress", "body-bytes", "buffer-responses", "add-request-headers"],
    );
    // `return` runs before access control.
    let fixed = server("add_header C 3; add_header D 4 always; return 404;");
    fixed.assert_settings("/", "append-headers = ['D: 4']", &["allow"]);
}

#[test]
fn headers_are_replaced_and_removed_by_the_more_directives() {
    let imported = Imported::server(&format!(
        "more_set_headers 'A: 1' 'B: 2'; more_clear_headers Server;
         location / {{ more_set_headers 'B: 3'; {PASS} http://a; }}"
    ));
    imported.assert_settings(
        "/",
        "add-headers = ['A: 1', 'B: 3']\nremove-headers = ['Server']",
        &[],
    );
}

#[test]
fn a_location_can_require_a_client_certificate() {
    let imported = Imported::server(&format!(
        "ssl_verify_client optional; ssl_client_certificate /ca.pem;
         location /a {{ if ($ssl_client_verify != SUCCESS) {{ return 403; }}
                        proxy_set_header X-Dn $ssl_client_s_dn; {PASS} http://a; }}"
    ));
    let refusal = "match-headers = ['not X-Client-Cert-Verified: ^SUCCESS$']\nto = 'respond:403'";
    imported.assert_settings("/a", refusal, &[]);
    assert!(imported.text.contains("X-Dn: $ssl_client_s_dn") && imported.text.contains("http://a"));
}

#[test]
fn the_first_matching_network_decides() {
    for (rules, expected, absent) in [
        ("allow 10.0.0.0/8; deny 10.1.0.0/16; deny all;", "allow = ['10.0.0.0/8']", &["deny"][..]),
        ("deny 10.0.0.9/8; allow 10.0.0.1;", "deny = ['10.0.0.0/8']", &["allow"]),
        (
            "allow 10.0.0.1; deny 10.0.0.0/8;",
            "allow = ['10.0.0.1', '0.0.0.0/0', '::/0']\ndeny = ['10.0.0.0/8']",
            &[],
        ),
        ("deny 0.0.0.0/0;", "allow = ['::/0']", &[]),
        ("deny all; allow ::1;", "to = 'respond:403'", &["allow"]),
        ("allow all; deny all;", "to = 'http://a'", &["allow", "deny"]),
    ] {
        let imported = Imported::server(&format!("location / {{ {rules} {PASS} http://a; }}"));
        imported.assert_settings("/", expected, absent);
    }
}

#[test]
fn authentication_is_translated() {
    let imported = Imported::server(&format!(
        "auth_basic Staff; auth_basic_user_file users;
         location /a {{ limit_except GET {{ auth_basic Editors; }}
                        auth_basic off; {PASS} http://a; }}
         location /b {{
             auth_request /auth; error_page 401 = @login; {PASS} http://b;
             auth_request_set $user $upstream_http_remote_user; proxy_set_header X-User $user;
             proxy_set_header X-Name $remote_user;
         }}
         location = /auth {{
             internal; {PASS} http://c/verify; proxy_pass_request_body off;
             proxy_set_header Content-Length ''; proxy_set_header X-Original-URI $request_uri;
         }}
         location @login {{ return 302 /login; }}"
    ));
    imported.assert_settings("/a", "methods = ['GET', 'HEAD']\nbasic-auth = 'off'", &[]);
    assert!(imported.text.contains("basic-auth-realm = \"Editors\""));
    imported.assert_settings(
        "/b",
        "basic-auth = 'users'\nbasic-auth-realm = 'Staff'\nforward-auth = 'http://c/verify'\n\
         forward-auth-headers = ['remote-user>X-User']\nforward-auth-redirect = '/login'\n\
         add-request-headers = ['X-Name: $remote_user']",
        &[],
    );
    imported.assert_settings("/auth", "to = 'respond:404'", &[]);
}

#[test]
fn timeouts_expiry_and_rates_are_translated() {
    let imported = Imported::new(&format!(
        "map $http_upgrade $connection_upgrade {{ default upgrade; '' close; }}
         limit_req_zone $binary_remote_addr zone=all:1m rate=50r/s; limit_req zone=all;
         limit_req_zone $binary_remote_addr zone=login:1m rate=5r/m; proxy_connect_timeout 1m30s;
         client_max_body_size 5000m;
         {}",
        server(
            "a.example",
            &format!(
                "location /a {{ {PASS} http://a; proxy_read_timeout 1h; expires 1d;
                     proxy_set_header Upgrade $http_upgrade;
                     proxy_set_header Connection $connection_upgrade; }}
                 location /b {{ {PASS} http://a; proxy_read_timeout 5; limit_req zone=login; }}"
            )
        )
    ));
    imported.assert_settings(
        "/a",
        "stall = '1h'\nadd-headers = ['on-success Cache-Control: max-age=86400']\n\
         rate-limits = [{ rate = '50/s', burst = 0, zone = 'all' }]",
        &["add-request-headers"],
    );
    imported.assert_settings(
        "/b",
        "upstream-response = '5s'\nrate-limits = [{ rate = '5/m', burst = 0, zone = 'login' }]",
        &[],
    );
    let table = imported.table();
    assert_eq!(table["limits"]["buffer-disk"].as_str(), Some("10GiB"));

    assert_eq!(table["timeouts"]["upstream-connect"].as_str(), Some("90s"));
    assert_eq!(imported.exit_code, 0, "{:?}", imported.notes);
}

#[test]
fn tls_upstreams_keep_the_protocol_that_nginx_used() {
    for (pass, url) in [
        ("proxy_pass https://b:443", "https+http1://b:443"),
        ("grpc_pass grpcs://b:443", "https+http2://b:443"),
    ] {
        let table = Imported::server(&format!("location / {{ {pass}; }}")).table();
        assert_eq!(table["site"][0]["to"].as_str(), Some(url));
        assert_eq!(table["site"][0]["host-header"].as_str(), Some("b"));
    }
}

#[test]
fn upstream_blocks_become_tables() {
    let imported = Imported::new(&format!(
        "upstream App {{ least_conn; server a weight=2 max_fails=3; server b:81; server c down;
                         server d backup; }} {}",
        server("a.example", "location / { proxy_pass http://App; }")
    ));
    let expected = "name = 'app'\nservers = ['http://a:80', 'http://b:81']\nweights = [2, 1]\n\
                    balance = 'least-connections'\nmax-failures = 3";
    imported.assert_settings("/", "to = 'app'\nhost-header = 'App'", &[]);
    assert_eq!(imported.table()["upstream"][0].as_table(), expected.parse::<Table>().ok().as_ref());
    imported.assert_note("nginx.conf:2: ignored: server: add it to `servers` and `backup`");
}

#[test]
fn a_location_states_the_checks_that_it_does_not_share_with_an_enclosing_one() {
    let locations = "location / { proxy_pass http://127.0.0.1:1; }
        location /admin/ { allow 10.1.0.0/16; deny all; proxy_pass http://127.0.0.1:1;
            auth_basic Staff; auth_basic_user_file /users; }
        location /admin/upload/ { client_max_body_size 1g; proxy_pass http://127.0.0.1:2; }";
    let imported = Imported::server(locations);
    imported.assert_settings("/admin/upload/", "deny = []\nbasic-auth = 'off'", &["allow"]);

    let imported = Imported::server(&format!("allow 10.0.0.0/8; deny all; {locations}"));
    imported.assert_settings("/admin/upload/", "allow = ['10.0.0.0/8']", &["deny"]);
}

#[test]
fn a_location_lifts_only_the_restrictions_that_it_could_get() {
    let imported = Imported::server(&format!(
        r"auth_basic_user_file /users;
          location / {{ {PASS} http://a; }}
          location ^~ /a/ {{ allow ::1; deny all; {PASS} http://a; }}
          location /b/ {{ {PASS} http://b; }}
          location = /c {{ {PASS} http://b; }}
          location = /c.pdf {{ {PASS} http://b; }}
          location ~ \.pdf$ {{ auth_basic Staff; {PASS} http://a; }}
          location ~ \.css$ {{ {PASS} http://b; }}"
    ));
    imported.assert_settings("/c.pdf", "basic-auth = 'off'", &[]);
    assert_eq!(imported.text.matches("\"off\"").count(), 1, "{}", imported.text);
    assert_eq!(imported.text.matches("skip-patterns").count(), 1, "{}", imported.text);
    assert!(!imported.text.contains("deny"), "{}", imported.text);
}

#[test]
fn a_deny_list_that_replaces_another_becomes_an_allow_list() {
    let import = |rules: &str| {
        Imported::server(&format!(
            "deny 10.0.0.0/8; location / {{ {PASS} http://a; }}
             location /a {{ {rules} {PASS} http://a; }}"
        ))
    };
    for (rules, expected) in [
        ("deny 128.0.0.0/2;", "allow = ['0.0.0.0/1', '192.0.0.0/2', '::/0']\ndeny = []"),
        ("deny ::ffff:128.0.0.0/97;", "allow = ['0.0.0.0/1', '::/0']\ndeny = []"),
        ("deny 10.0.0.0/9; allow 10.0.0.0/8; deny all;", "allow = ['10.128.0.0/9']\ndeny = []"),
        ("allow 10.1.0.0/16; deny all;", "allow = ['10.1.0.0/16']\ndeny = []"),
        ("deny 10.0.0.0/8; deny ::1;", "deny = ['10.0.0.0/8', '::1']"),
    ] {
        let imported = import(rules);
        imported.assert_settings("/a", expected, &[]);
        assert_eq!(imported.exit_code, 0, "{}", imported.text);
    }
    // Its neighbour is the network of the IPv4-mapped addresses.
    let imported = import("deny 0.0.0.0/0; deny ::fffe:0:0/96;");
    assert!(!imported.text.contains("::ffff:0"), "{}", imported.text);

    let long: String = (1..20).map(|n| format!("deny {n}::1;")).collect();
    let imported = import(&long);
    assert_eq!(imported.settings("/a")["deny"].as_array().unwrap().len(), 19);
    imported.assert_note("changed: location: its `deny` list is too long");
}

#[test]
fn a_plain_location_is_served_below_one_that_needs_tls() {
    let tls = format!("location / {{ {PASS} http://a/v/; }}");
    let plain: String = (0..4).map(|n| format!("location /{n}/ {{ return 200; }}")).collect();
    let imported = Imported::new(&format!(
        "{} server {{ listen 80; server_name a.example; {plain}
                      location / {{ return 301 https://$host$request_uri; }} }}",
        server("a.example", &tls)
    ));
    assert_eq!(imported.settings("/")["plain"].as_str(), Some("redirect"), "{}", imported.text);
    assert_eq!(imported.table()["route"][0].get("plain"), Some(&"serve".into()));
}

#[test]
fn a_path_that_looks_like_a_placeholder_is_matched_literally() {
    let imported = Imported::server(&format!(
        r"location / {{ {PASS} http://a; }}
          location /a/* {{ deny all; }}
          location /b$ {{ deny all; }}
          location /b$/ {{ {PASS} http://b; }}
          location ^~ /c/ {{ {PASS} http://c; }}
          location = /c/[id] {{ return 410; }}
          location = /c/:id {{ {PASS} http://c/one; }}
          location /d/:id/ {{ allow ::1; deny all; {PASS} http://d/v/; }}
          location /g/:id/ {{ {PASS} http://g; }}
          location /e/.* {{ return 404; location ~ \.js$ {{ {PASS} http://e; }} }}
          location ~ ^/f/\*/ {{ allow ::1; deny all; rewrite ^/f/\*/(.*) /$1 break; {PASS} http://f; }}"
    ));
    imported.assert_outcomes(&[
        ("/a/*x", "403"),
        ("/a/x", "http://a"),
        ("/b$x", "403"),
        ("/b$/x", "http://b"),
        ("/c/%5Bid%5D", "410"),
        ("/c/i", "http://c"),
        ("/c/:id?q", "http://c /one?q"),
        ("/d/:id/x%0Ay?q", "http://d /v/x%0Ay?q"),
        ("/g/:id", "301 /g/:id/"),
        ("/e/.*", "404"),
        ("/e/.*/x.js", "http://e"),
        ("/e/x.js", "http://a"),
        ("/f/*/x", "http://f /x"),
    ]);
    assert_eq!(imported.exit_code, 2, "{}", imported.text);

    let long = "x".repeat(100);
    let imported = Imported::server(&format!(
        r"location / {{ {PASS} http://a; }}
          location /{long}* {{ location ~ \.js$ {{ {PASS} http://b; }} }}"
    ));
    imported.assert_outcomes(&[(&format!("/{long}*.js"), "403"), ("/x.js", "http://a")]);
    imported.assert_note("refused: location: a route can't have this path");
}
