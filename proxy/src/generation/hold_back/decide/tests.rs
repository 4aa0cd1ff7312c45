use super::*;
use crate::file_loader::{FileLoader, LoadedFiles};
use crate::generation::hold_back::version::Catalog;

/// `;` separates the lines of the site `a`, and of further tables.
fn config(lines: &str) -> Config {
    let mut lines = lines.replace("; ", "\n").replace("[[route]]", "[[route]]\nsite = 'a'");
    lines = lines.replace("[[upstream]]", "[[upstream]]\nname = 'u'");
    let to = if lines.starts_with("to = ") { "" } else { "to = 'http://b'" };
    Config::parse(&format!("[[site]]\nhost = 'a'\ncert = '/c'\n{to}\n{lines}")).unwrap()
}

/// The files `/bad` and `/worse` can't be loaded, and `/blank` serves nobody.
fn files(lines: &str) -> LoadedFiles {
    let loader = FileLoader::default();
    let is_of_upstream = lines.contains("tls-ca");
    loader.set_owner(Some(if is_of_upstream { "upstream u" } else { "a" }));
    for (path, flaw) in
        [("/bad", Flaw::Unloadable), ("/worse", Flaw::Unloadable), ("/blank", Flaw::ServesNobody)]
    {
        if lines.contains(path) {
            loader.record(Path::new(path), &"unusable", flaw);
        }
    }
    loader.finish()
}

/// The previous site, the edited one, and whether the edit waits.
const CASES: &str = "
basic-auth = '/ok' | basic-auth = '/bad' | waits
basic-auth = '/ok' | basic-auth = '/blank' | waits
basic-auth = '/ok' | to = 'http://c'; basic-auth = '/bad'; compress = ['gzip'] | waits
basic-auth = '/ok' | to = 'respond:403'; basic-auth = '/bad' | applies
basic-auth = '/ok' | basic-auth = '/bad'; max-requests = '1/s' | applies
basic-auth = '/worse' | basic-auth = '/bad' | applies
basic-auth = '/bad' | to = 'http://c'; basic-auth = '/bad' | applies
 | basic-auth = '/bad' | applies
 | to = 'files:/blank'; add-headers = ['A: b'] | waits
 | to = 'files:/blank'; dotfiles = true | applies
allow = ['10.0.0.0/8'] | allow-file = '/bad' | waits
allow = ['0.0.0.0/0'] | allow-file = '/bad' | applies
allow = ['10.0.0.0/8'] | allow = ['10.0.0.0/9']; allow-file = '/bad' | applies
allow-file = '/ok'; basic-auth = '/users' | allow-file = '/bad' | applies
allow = ['10.0.0.0/8']; deny = ['10.0.0.1'] | deny-file = '/bad' | applies
deny = [] | deny-file = '/bad' | applies
deny-file = ['/ok', '/old'] | deny-file = ['/ok', '/bad'] | waits
deny-file = '/ok' | deny-file = ['/ok', '/bad'] | applies
deny-file = '/old' | deny-file = ['/ok', '/bad'] | applies
client-auth = 'require'; client-ca = '/ok'; client-crl = '/old' | \
client-auth = 'require'; client-ca = '/bad'; client-crl = '/worse' | waits
client-auth = 'require'; client-ca = '/ok' | \
client-auth = 'require'; client-ca = '/bad'; client-names = ['b'] | applies
[[route]]; path = '/a'; to = 'files:/ok' | [[route]]; path = '/a'; to = 'files:/blank' | waits
 | [[route]]; path = '/a'; to = 'files:/blank' | applies
basic-auth = '/ok'; [[route]]; path = '/a'; hsts = 'off' | \
basic-auth = '/ok'; [[route]]; path = '/a'; hsts = 'off'; basic-auth = '/bad' | waits
basic-auth = '/ok'; [[route]]; path = '/a'; basic-auth = 'off' | \
basic-auth = '/ok'; [[route]]; path = '/a'; basic-auth = '/bad' | applies
[[route]]; path = '/a'; to = 'http://c'; [[route]]; path = '/b'; to = 'http://c' | \
[[route]]; path = '/a'; to = 'files:/blank'; hsts = 'off'; \
[[route]]; path = '/b'; to = 'http://c' | waits
basic-auth = '/ok' | basic-auth = '/bad'; [tls]; preset = 'modern' | applies
basic-auth = '/ok' | basic-auth = '/bad'; [proxy]; listen = ['[::]:443', '[::]:444'] | applies
basic-auth = '/ok' | basic-auth = '/bad'; [proxy]; accept-forwarded-from = ['::1'] | applies
to = 'u'; [[upstream]]; servers = ['https://b'] | \
to = 'u'; [[upstream]]; servers = ['https://c']; tls-ca = '/bad' | waits
to = 'u'; [[upstream]]; servers = ['https://b'] | \
to = 'u'; [[upstream]]; servers = ['https://b']; tls-ca = '/bad'; tls-name = 'c' | applies
forward-auth = 'http://c/' | \
forward-auth = 'u/'; [[upstream]]; servers = ['https://c']; tls-ca = '/bad' | applies
forward-auth = 'u/'; [[upstream]]; servers = ['https://b']; tls-ca = '/ok' | \
forward-auth = 'u/'; [[upstream]]; servers = ['https://b']; tls-ca = '/bad' | waits
forward-auth = 'u/'; [[upstream]]; servers = ['https://b'] | \
forward-auth = 'u/'; [[upstream]]; servers = ['https://c']; tls-ca = '/bad' | applies
";

#[test]
fn an_edit_waits_unless_it_changes_another_restriction() {
    for case in CASES.lines().filter(|it| !it.is_empty()) {
        let [old, new, expected] = case.split(" | ").collect::<Vec<_>>()[..] else {
            panic!("{case}")
        };
        let configs = [old, new].map(config);
        let previous = Catalog::new(&configs[0]).version(0, &files(old));
        let edited = Catalog::new(&configs[1]).version(0, &files(new));
        let verdict = match decide(&previous, &edited, &NameChanges::new(&configs[0], &configs[1]))
        {
            Verdict::Previous(awaited) if awaited.is_empty() => "unchanged",
            Verdict::Previous(_) => "waits",
            Verdict::Edited => "applies",
        };
        assert_eq!(verdict, expected, "{case}");
    }
}

#[test]
fn an_edit_applies_if_the_site_gets_the_names_of_another() {
    let site = |host: &str| format!("[[site]]\nhost = {host}\ncert = '/c'\nto = 'respond:403'\n");
    let admin = site("'admin.x.test'");
    let default = |host: &str| format!("[tls]\ndefault-site = '{host}'\n");
    let passthrough = "[[passthrough]]\nhost = 'admin.x.test'\nto = 'tcp://b:443'\n";
    let stream = "[[stream]]\nlisten = ['[::]:443']\nhost = 'admin.x.test'\ncert = '/c'\n\
                  to = 'tcp://b:1'\n";
    let none = String::new;
    for (host, old, new, waits) in [
        ("*.x.test", admin.clone(), admin.clone(), true),
        ("*.x.test", none(), admin.clone(), true),
        ("*.y.test", admin.clone(), none(), true),
        ("a", admin.clone(), none(), true),
        ("a", default("a"), default("a"), true),
        ("*.x.test", admin.clone(), none(), false),
        ("*.x.test", site("['b', 'admin.x.test']"), site("'b'"), false),
        ("*.x.test", passthrough.to_owned(), none(), false),
        ("*.x.test", stream.to_owned(), none(), false),
        ("**.test", site("'*.x.test'"), none(), false),
        ("*", admin.clone(), none(), false),
        ("a", default("a") + &admin, default("a"), false),
        ("a", default("admin.x.test") + &admin, default("a") + &admin, false),
    ] {
        let configs = [("http://b", &old), ("files:/blank", &new)].map(|(to, others)| {
            let own = format!("[[site]]\nhost = '{host}'\ncert = '/c'\nto = '{to}'\n");
            Config::parse(&(own + others)).unwrap()
        });
        let loader = FileLoader::default();
        loader.set_owner(Some(host));
        loader.record(Path::new("/blank"), &"unusable", Flaw::ServesNobody);
        let previous = Catalog::new(&configs[0]).version(0, &LoadedFiles::default());
        let edited = Catalog::new(&configs[1]).version(0, &loader.finish());
        let verdict = decide(&previous, &edited, &NameChanges::new(&configs[0], &configs[1]));
        assert_eq!(matches!(verdict, Verdict::Previous(_)), waits, "{host}\n{old}\n{new}");
    }
}
