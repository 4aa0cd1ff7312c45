//! `root`, `alias`, `index` and `try_files`.

use super::*;

#[test]
fn root_and_alias_name_the_same_files_as_in_nginx() {
    let imported = Imported::server(
        "root /srv/www/; index a.html; index b.html;
         location /a/ { alias /srv/a/; location /a/b/ { gzip_static on; } }
         location = /c { alias /srv/c.txt; }
         location /d { try_files $uri =404; }
         location /e { types {} default_type a/b; }",
    );
    imported.assert_settings("/", "to = 'files:/srv/www'\nindex = ['a.html', 'b.html']", &[]);
    imported.assert_settings("/a/", "to = 'files:/srv/a'\nstrip-prefix = true", &["precompressed"]);
    imported.assert_settings(
        "/a/b/",
        "to = 'files:/srv/a'\nrewrite = '/b/'\nprecompressed = true",
        &[],
    );
    imported.assert_settings("/c", "to = 'files:/srv'\nrewrite = '/c.txt'", &[]);
    imported.assert_settings("/d", "to = 'files:/srv/www'\nindex = []", &[]);
    imported.assert_settings("/e", "media-types = ['*: a/b']", &[]);
    assert_eq!(imported.exit_code, 0, "{:?}", imported.notes);
}

#[test]
fn a_fallback_is_kept_only_if_its_location_is_as_open() {
    let pass = "proxy_set_header Host $host; proxy_pass http://a;";
    let password = "auth_basic a; auth_basic_user_file /b;";
    for (last, other, expected) in [
        ("/app.html", String::new(), Some("/app.html")),
        ("/app.html", format!("location = /app.html {{ {password} }}"), None),
        ("/index.php?$args", r"location ~ \.php$ { fastcgi_pass a:1; }".to_owned(), None),
        ("@app", format!("location @app {{ {pass} }}"), Some("http://a")),
        ("@app", format!("location @app {{ {pass} waf on; }}"), None),
    ] {
        let imported =
            Imported::server(&format!("root /a; location / {{ try_files $uri {last}; }} {other}"));
        let settings = imported.settings("/");
        assert_eq!(settings.get("fallback").and_then(toml::Value::as_str), expected, "{other}");
        assert_eq!(imported.notes.is_empty(), expected.is_some(), "{}", imported.text);
    }
    let named = format!("location @app {{ {pass} {password} }}");
    let imported =
        Imported::server(&format!("root /a; location / {{ try_files $uri @app; }} {named}"));
    imported.assert_settings("/", "fallback = 'http://a'\nbasic-auth = '/b'", &[]);
    imported.assert_note("the existing files also get the checks of the fallback");
    // The requests that the named location refuses get a route without the site's fallback.
    let named = format!("location @app {{ {pass} if ($http_a) {{ return 403; }} }}");
    let imported =
        Imported::server(&format!("root /a; location / {{ try_files $uri @app; }} {named}"));
    imported.assert_settings("/", "match-headers = ['not a: ^0?$']", &[]);
    let table = imported.table();
    let route = &table["route"][0];
    assert!(route.get("to").is_some() && route.get("fallback").is_none(), "{}", imported.text);
}

#[test]
fn an_index_file_is_not_served_if_another_location_may_restrict_it() {
    for (other, expected) in [
        (r"location ~ \.php$ { fastcgi_pass a:1; }", "['index.htm']"),
        (r"location = /index.htm { deny all; }", "['index.php']"),
        (r"location ~ ^/private/.+ { proxy_pass http://a; }", "['index.htm']"),
        (r"location ~ ^(.+\.php)(.*)$ { proxy_pass http://a; }", "['index.htm']"),
        (r"location /index { deny all; }", "[]"),
        (r"location / { rewrite ^/(.*) /b/$1 break; }", "[]"),
        (
            r"location ~ /\. { deny all; } location ~ \.htm$ { expires 1h; }",
            "['index.php', 'index.htm']",
        ),
    ] {
        let imported = Imported::server(&format!("root /a; index index.php index.htm; {other}"));
        imported.assert_settings("/", &format!("index = {expected}"), &[]);
    }
}

#[test]
fn error_pages_are_translated_only_if_they_stay_as_public_as_they_were() {
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path().to_str().unwrap();
    for name in ["404.html", "50x.html", "errors/404.html", "errors/502.html"] {
        fs::create_dir_all(directory.path().join("errors")).unwrap();
        fs::write(directory.path().join(name), name).unwrap();
    }
    let import = |directives: &str| Imported::server(&format!("root {root}; {directives}"));

    let imported = import("error_page 404 /404.html; location / { try_files $uri $uri/ =404; }");
    imported.assert_settings("/", &format!("error-pages = '{root}'"), &[]);
    assert_eq!(imported.exit_code, 0, "{:?}", imported.notes);

    let imported = import(
        "error_page 404 /errors/404.html; error_page 502 503 /errors/502.html;
         location / { proxy_pass http://a; proxy_intercept_errors on; }
         location /errors/ { internal; }
         location /b { proxy_pass http://b; }
         location /c { proxy_pass http://c; error_page 500 504 /50x.html; }
         location = /50x.html { internal; }",
    );
    let pages = format!("error-pages = '{root}/errors'");
    imported.assert_settings("/", &format!("{pages}\nintercept-errors = [404, 502]"), &[]);
    let other = imported.settings("/b");
    assert!(other.get("intercept-errors").is_none_or(|it| it.as_array().unwrap().is_empty()));
    imported.assert_settings("/c", "", &["error-pages"]);
    imported.assert_outcomes(&[("/errors/404.html", "404")]);
    imported.assert_note(&format!("copy {root}/errors/502.html as 503.html; "));
    imported.assert_note("add [503] to `intercept-errors`");
    imported.assert_note(&format!("copy {root}/50x.html as 500.html, 504.html; "));

    for directives in [
        // The directory has a page that nginx does not send.
        "error_page 404 /errors/404.html;",
        "error_page 404 /missing/404.html;",
        "error_page 404 =410 /404.html;",
        "error_page 404 /404.html; location = /404.html { allow 10.0.0.0/8; deny all; }",
        "error_page 404 /404.html; auth_basic a; auth_basic_user_file /b;",
        "error_page 404 /404.html; location = /404.html { proxy_pass http://a; }",
        "error_page 404 /404.html; location = /404.html { alias /srv/other.html; }",
        "error_page 404 /404.html; if ($http_x_key != a) { return 404; }",
    ] {
        let imported = import(directives);
        assert!(!imported.text.contains("error-pages = "), "{}", imported.text);
        imported.assert_note("as 404.html; put all error pages in one new directory");
    }
}

#[test]
fn an_internal_location_becomes_an_internal_route() {
    let application = "location / {
        proxy_pass http://a; proxy_set_header X-Sendfile-Type X-Accel-Redirect; }";
    let protected = "location /protected/ { internal; alias /srv/media/private/; }";
    let imported = Imported::server(&format!(
        "{application} {protected} location /protected/logos/ {{ proxy_pass http://b; }}"
    ));
    imported.assert_settings(
        "/protected/",
        "to = 'files:/srv/media/private'\ninternal = true",
        &[],
    );
    imported.assert_settings("/protected/logos/", "internal = false", &[]);
    assert!(imported.text.contains("X-Sendfile-Type: X-Accel-Redirect"), "{}", imported.text);
    imported.assert_note("reaches only the routes with `internal`");
    assert_eq!(imported.notes.len(), 1, "{:?}", imported.notes);

    let guest = "location /guest/ { proxy_pass http://b; proxy_ignore_headers X-Accel-Redirect; }";
    Imported::server(&format!("{application} {protected} {guest}")).assert_settings(
        "/guest/",
        "remove-headers = ['X-Accel-Redirect']",
        &[],
    );

    let media = "location /media/ { alias /srv/media/; }";
    Imported::server(&format!("{application} {protected} {media}"))
        .assert_note("no longer serves these files");
    Imported::server("location /a/ { internal; return 200; }").assert_note("is not followed to it");
}
