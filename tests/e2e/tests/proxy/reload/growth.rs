//! Measures how the CPU time of a start, a reload and an import grows with the configuration.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

use hsm_e2e::{ProxyProcess, Stack, binary};
use rustix::param::clock_ticks_per_second;
use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, waitid};

/// The most that a tenfold configuration may multiply the cost by.
const MAX_RATIO: f64 = 15.0;

/// The CPU seconds for which a step is repeated, because the kernel reports only hundredths.
const MIN_SECONDS: f64 = 0.5;

/// Returns the tables of the site or route with this number. Its files are in the directory.
type Tables = fn(&Path, usize) -> String;

#[test]
#[ignore = "manual: a measurement"]
fn the_cost_of_a_start_and_a_reload_is_in_proportion_to_routes_and_sites() {
    let stack = Stack::start();
    let cases: [(&str, usize, Tables); 4] = [
        ("listed routes", 20_000, listed_route),
        ("protected routes", 10_000, protected_route),
        ("protected patterns", 500, protected_pattern),
        ("sites", 5_000, site),
    ];
    let ratios = cases.map(|(name, count, tables)| {
        let small = start_and_reload(&stack, count / 10, tables);
        let large = start_and_reload(&stack, count, tables);
        [
            ratio(&format!("start with {count} {name}"), small[0], large[0]),
            ratio(&format!("reload of {count} {name}"), small[1], large[1]),
        ]
    });
    assert!(ratios.as_flattened().iter().all(|ratio| *ratio <= MAX_RATIO), "{ratios:?}");
}

#[test]
#[ignore = "manual: a measurement"]
fn the_cost_of_an_import_is_in_proportion_to_its_input() {
    let server = |directives: &str| {
        format!("server {{ listen 443 ssl; ssl_certificate /a.pem; {directives} }}\n")
    };
    let servers = server("server_name aN.example; location /a { proxy_pass http://aN; }");
    let ratios = [
        ("servers", 2_000, servers.as_str()),
        ("protected locations", 10_000, "location /N/ { deny 10.0.0.1; proxy_pass http://a; }"),
        ("pairs", 500, r"location /N/ { root /N; } location ~ \.N$ { root /a; }"),
        ("rewrites", 500, "rewrite ^/old/N$ /N permanent;"),
    ]
    .map(|(name, count, part)| {
        let [small, large] = [count / 10, count].map(|count| {
            let numbered = |n: u16| part.replace('N', &n.to_string());
            let parts: String = (0..count).map(numbered).collect();
            let is_complete = name == "servers";
            import(&if is_complete { parts } else { server(&format!("server_name a; {parts}")) })
        });
        ratio(&format!("import of {count} {name}"), small, large)
    });
    assert!(ratios.iter().all(|ratio| *ratio <= MAX_RATIO), "{ratios:?}");
}

fn ratio(name: &str, small: f64, large: f64) -> f64 {
    println!("{name}: {large:.3} s, a tenth: {small:.3} s, ratio {:.1}", large / small);
    large / small
}

/// A route with its own host and upstream. The first one comes with its site.
fn listed_route(directory: &Path, number: usize) -> String {
    let site = format!(
        "[[site]]\nhost = '*'\ncert = {:?}\nroute-order = 'listed'\nto = 'respond:404'\n",
        directory.join("template.pem")
    );
    format!(
        "{}[[route]]\nsite = '*'\nhosts = ['{number}.example']\npath = '/'\n\
         to = 'unix:/nonexistent/{number}'\n",
        if number == 0 { &*site } else { "" }
    )
}

fn protected_pattern(_: &Path, number: usize) -> String {
    format!(
        "[[route]]\nsite = 'localhost'\npattern = '^/{number}/[a-z]+$'\nallow = ['10.0.0.0/8']\n"
    )
}

fn protected_route(_: &Path, number: usize) -> String {
    format!(
        "[[route]]\nsite = 'localhost'\npath = '/{number}'\nallow = ['10.0.0.0/8']\n\
         max-requests = '100/s'\n"
    )
}

/// A site with its own certificate file, its own upstream and two routes.
fn site(directory: &Path, number: usize) -> String {
    let host = format!("site{number}.example");
    let certificate = directory.join(format!("{host}.pem"));
    fs::copy(directory.join("template.pem"), &certificate).unwrap();
    format!(
        "[[site]]\nhost = '{host}'\ncert = {certificate:?}\nto = 'unix:/nonexistent/{number}'\n\
         [[route]]\nsite = '{host}'\npath = '/a'\nto = 'respond:204'\n\
         [[route]]\nsite = '{host}'\npath = '/b'\nallow = ['10.0.0.0/8']\n"
    )
}

/// Returns the CPU seconds of a start and of a reload.
fn start_and_reload(stack: &Stack, count: usize, tables: Tables) -> [f64; 2] {
    let files = tempfile::tempdir().unwrap();
    fs::copy(stack.state_dir().join("localhost.pem"), files.path().join("template.pem")).unwrap();
    let tables: String = (0..count).map(|number| tables(files.path(), number)).collect();
    let mut running = None;
    let start = mean(|| {
        running = None;
        let directory = tempfile::tempdir().unwrap();
        let change =
            |text: String, _| text.replacen("[proxy]", "[proxy]\nworkers = 1", 1) + &tables;
        let mut proxy = ProxyProcess::start_with(stack, directory.path(), "respond:200", change);
        let seconds = cpu_seconds(proxy.program().pid());
        running = Some((proxy, directory));
        seconds
    });
    let (proxy, _) = running.as_mut().unwrap();
    let pid = proxy.program().pid();
    let reload = mean(|| {
        let before = cpu_seconds(pid);
        proxy.program().signal(Signal::HUP);
        assert_eq!(proxy.await_reload(), "READY=1\nSTATUS=reloaded");
        cpu_seconds(pid) - before
    });
    [start, reload]
}

/// Returns the CPU seconds of an import.
fn import(text: &str) -> f64 {
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, text).unwrap();
    let mut command = Command::new(binary("hsm-proxy"));
    command.args(["import", "nginx"]).arg(file.path()).stdout(Stdio::null()).stderr(Stdio::null());
    mean(|| {
        let mut child = command.spawn().unwrap();
        let pid = Pid::from_child(&child);
        // The process keeps its statistics until it is reaped.
        waitid(WaitId::Pid(pid), WaitIdOptions::EXITED | WaitIdOptions::NOWAIT).unwrap();
        let seconds = cpu_seconds(pid);
        let status = child.wait().unwrap();
        assert!(status.success(), "{status} for {text:.200}");
        seconds
    })
}

/// Repeats a step for [`MIN_SECONDS`], and returns the mean of the seconds that it reports.
fn mean(mut step: impl FnMut() -> f64) -> f64 {
    let mut total = 0.0;
    let mut count = 0.0;
    while total < MIN_SECONDS {
        total += step();
        count += 1.0;
    }
    total / count
}

/// Returns the CPU time of a process, including its threads that have exited.
fn cpu_seconds(pid: Pid) -> f64 {
    let stat = fs::read_to_string(format!("/proc/{}/stat", pid.as_raw_pid())).unwrap();
    // `utime` and `stime` are the fields 14 and 15, and the second ends with a parenthesis.
    let fields = stat.rsplit_once(") ").unwrap().1.split(' ').skip(11).take(2);
    let ticks: f64 = fields.map(|field| field.parse::<f64>().unwrap()).sum();
    ticks / clock_ticks_per_second() as f64
}
