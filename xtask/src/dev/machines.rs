//! `cargo xtask dev --machines`: one cluster on several simulated hosts, which can be killed and
//! partitioned.

use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::path::Path;

use hsm_hosts::{Cluster, ClusterOptions, Partition, SITE};
use rustix::fs::{CWD, Mode, mkfifoat};
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::iterator::Signals;

use crate::error::Error;

/// Starts the cluster, and executes the commands from its control FIFO until a signal arrives.
pub(super) fn run(programs: &Path, machines: u8) -> Result<(), Error> {
    let options = ClusterOptions { machines, etcd_members: machines, ..ClusterOptions::default() };
    println!("starting {machines} hosts, each with etcd, hsm-store-link, two engines and a proxy");
    let cluster = Cluster::boot(programs, options);
    cluster.start();
    for machine in cluster.machines() {
        machine.enable_members_file();
        machine.start_proxy();
    }

    let path = cluster.path("control");
    mkfifoat(CWD, &path, Mode::RUSR | Mode::WUSR).map_err(std::io::Error::from)?;
    // Also opened for writing, so that reads don't hit EOF after each `echo`.
    let control = File::options().read(true).write(true).open(&path).map_err(Error::file(&path))?;
    let mut signals = Signals::new([SIGINT, SIGTERM, SIGHUP])?;
    let mut pipe = control.try_clone()?;
    std::thread::spawn(move || signals.forever().try_for_each(|_| pipe.write_all(b"\nquit\n")));

    let functions = cluster.path("functions");
    let text = shell_functions(&cluster, &programs.canonicalize()?);
    std::fs::write(&functions, text).map_err(Error::file(&functions))?;
    println!("{}", banner(&cluster));
    for line in BufReader::new(control).split(b'\n') {
        match String::from_utf8_lossy(&line?).trim() {
            "quit" => break,
            "" => {}
            line if execute(&cluster, line).is_some() => println!("done: {line}"),
            line => println!("{line:?}: write kill, freeze, cut or back, then 1 to {machines}"),
        }
    }
    Ok(())
}

/// Executes a command such as `kill 2`. Returns `None` if it is invalid.
fn execute(cluster: &Cluster, line: &str) -> Option<()> {
    let (verb, host) = line.split_once(' ')?;
    let machine = cluster.machines().iter().find(|machine| host.parse() == Ok(machine.number()))?;
    match verb {
        "kill" => machine.kill(),
        "freeze" => machine.freeze(),
        "cut" => cluster.network().cut(machine.number(), Partition::BothWays),
        "back" => {
            cluster.network().reconnect(machine.number());
            machine.thaw();
            machine.restart();
            // Don't wait: the proxy can't log in without a quorum, which a later command may
            // restore.
            machine.spawn_proxy();
        }
        _ => return None,
    }
    Some(())
}

/// Returns shell functions that run commands in the hosts' network.
fn shell_functions(cluster: &Cluster, programs: &Path) -> String {
    let root = cluster.path("");
    let programs = programs.display();
    let root = root.display();
    let on_client_host =
        format!("nsenter --net --target {}", cluster.client_host().namespaces().init_pid());
    let proxies: Vec<_> =
        cluster.machines().iter().map(|machine| format!("{}:443", machine.address())).collect();
    let proxies = proxies.join(" --fallback ");
    format!(
        r#"machine() {{ echo "$*" > '{root}control'; }}
curl_at() (
    host=$1; shift
    {on_client_host} curl --noproxy '*' --max-time 10 --cacert '{root}ca.crt' \
        --resolve "{SITE}:443:10.77.0.$host" "$@"
)
hsm_at() (
    host=$1; shift
    '{programs}/hsm' --engine '{root}'"host-$host/run" --password-file '{root}password' "$@"
)
handshakes() {{
    {on_client_host} '{programs}/hsm-loadtest' handshakes --ca '{root}ca.crt' \
        --server-name {SITE} --connect {proxies} "$@"
}}
"#
    )
}

fn banner(cluster: &Cluster) -> String {
    let root = cluster.path("");
    let root = root.display();
    format!(
        "
In another terminal, as root:

  . {root}functions
  curl_at 1 https://{SITE}/readyz        # a request to the proxy of host 1
  hsm_at 2 --user web key list                 # the engines of host 2; the admin is alice
  hsm_at 2 --user alice cluster info
  handshakes --rate 100 --duration 60s &       # with all proxies in turn
  machine kill 1                               # kill -9 of all its processes
  machine back 1
  machine cut 2                                # no packet in or out; or: machine freeze 2
  machine back 2

Configurations and logs are in {root}host-N.
ready; Ctrl-C stops all hosts and removes their files"
    )
}
