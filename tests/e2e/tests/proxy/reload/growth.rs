//! Measures how the cost of a reload grows with the configuration.

use std::fs;
use std::path::Path;

use hsm_e2e::{ProxyProcess, Stack};
use rustix::param::clock_ticks_per_second;
use rustix::process::{Pid, Signal};

/// The most that a tenfold configuration may multiply the cost by.
const MAX_RATIO: f64 = 15.0;

/// Returns the tables of the site or route with this number. Its files are in the directory.
type Tables = fn(&Path, usize) -> String;

#[test]
#[ignore = "manual: a measurement"]
fn the_cost_of_a_reload_is_in_proportion_to_routes_and_sites() {
    let stack = Stack::start();
    let cases: [(&str, usize, Tables); 2] =
        [("protected routes", 10_000, protected_route), ("sites", 5_000, site)];
    let ratios = cases.map(|(name, count, tables)| {
        let small = cpu_seconds_per_reload(&stack, count / 10, tables, 50);
        let large = cpu_seconds_per_reload(&stack, count, tables, 5);
        let ratio = large / small;
        println!("{count} {name}: {large:.3} s, a tenth: {small:.3} s, ratio {ratio:.1}");
        ratio
    });
    assert!(ratios.iter().all(|ratio| *ratio <= MAX_RATIO), "{ratios:?}");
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

fn cpu_seconds_per_reload(stack: &Stack, count: usize, tables: Tables, reloads: u32) -> f64 {
    let directory = tempfile::tempdir().unwrap();
    let directory = directory.path();
    fs::copy(stack.state_dir().join("localhost.pem"), directory.join("template.pem")).unwrap();
    let tables: String = (0..count).map(|number| tables(directory, number)).collect();
    let mut proxy =
        ProxyProcess::start_with(stack, directory, "respond:200", |text, _| text + &tables);
    let pid = proxy.program().pid();
    let before = cpu_seconds(pid);
    for _ in 0..reloads {
        proxy.program().signal(Signal::HUP);
        assert_eq!(proxy.await_reload(), "READY=1\nSTATUS=reloaded");
    }
    (cpu_seconds(pid) - before) / f64::from(reloads)
}

/// Returns the CPU time of a process, including its threads that have exited.
fn cpu_seconds(pid: Pid) -> f64 {
    let stat = fs::read_to_string(format!("/proc/{}/stat", pid.as_raw_pid())).unwrap();
    // `utime` and `stime` are the fields 14 and 15, and the second ends with a parenthesis.
    let fields = stat.rsplit_once(") ").unwrap().1.split(' ').skip(11).take(2);
    let ticks: f64 = fields.map(|field| field.parse::<f64>().unwrap()).sum();
    ticks / clock_ticks_per_second() as f64
}
