//! Measures key generations per second, compared with plain writes to the same etcd.

use std::time::Instant;

use hsm_hosts::{Cluster, Machine};
use serde_json::{Value, json};

use super::hosts::{client, number, quantiles};
use xtask::error::Error;
use xtask::process::{output_of, report_of};

/// The duration of a measurement in seconds, and the latency of each write in milliseconds.
type Times = (f64, Vec<f64>);

pub(super) fn measure(
    local_store: &Cluster,
    shared_store: &Cluster,
    seconds: u16,
) -> Result<Value, Error> {
    println!("| one at a time on each host | hosts | per second | median | p99 | longest |");
    println!("|---|---|---|---|---|---|");
    let mut rows =
        vec![row("new keys, own store", 1, measure_key_generation(local_store, 1, seconds)?)];
    for hosts in [1, 3] {
        rows.push(row(
            "new keys, shared store",
            hosts,
            measure_key_generation(shared_store, hosts, seconds)?,
        ));
        rows.push(row(
            "puts of 1 KiB, plain etcd",
            hosts,
            measure_puts(shared_store, hosts, seconds)?,
        ));
    }
    println!();
    Ok(rows.into())
}

fn row(label: &str, hosts: usize, (seconds, millis): Times) -> Value {
    let rate = millis.len() as f64 / seconds;
    let [p50, p99, max] = quantiles(millis);
    println!("| {label} | {hosts} | {rate:.0} | {p50:.1} ms | {p99:.1} ms | {max:.1} ms |");
    json!({
        "what": label, "hosts": hosts, "per_second": rate,
        "p50_ms": p50, "p99_ms": p99, "most_ms": max,
    })
}

fn measure_key_generation(cluster: &Cluster, hosts: usize, seconds: u16) -> Result<Times, Error> {
    let others: Vec<_> =
        cluster.machines()[1..hosts].iter().map(|machine| machine.sockets()[0].clone()).collect();
    let report = report_of(client(cluster, &format!("commits --seconds {seconds}"), &others))?;
    let millis = report["millis"].as_array().into_iter().flatten().filter_map(Value::as_f64);
    Ok((number(&report, "seconds")?, millis.collect()))
}

fn measure_puts(cluster: &Cluster, hosts: usize, seconds: u16) -> Result<Times, Error> {
    // A gRPC frame with a PutRequest of 1,035 bytes: the key "/plain" and a 1,024-byte value.
    let request = [&b"\0\0\0\x04\x0b\x0a\x06/plain\x12\x80\x08"[..], &[b'x'; 1024]].concat();
    std::fs::write(cluster.path("put"), request)?;
    let count = 150 * usize::from(seconds.min(30));
    let start = Instant::now();
    let millis = std::thread::scope(|scope| {
        let machines = cluster.machines()[..hosts].iter();
        let clients: Vec<_> =
            machines.map(|machine| scope.spawn(move || put(machine, count))).collect();
        let results =
            clients.into_iter().map(|client| client.join().expect("curl's thread does not panic"));
        results.collect::<Result<Vec<_>, _>>()
    })?;
    Ok((start.elapsed().as_secs_f64(), millis.concat()))
}

/// Writes to the local member over one connection. etcdctl would open one for each write.
fn put(machine: &Machine, count: usize) -> Result<Vec<f64>, Error> {
    const CURL: &str = "curl -sS --http2 --cacert ../etcd/ca.crt --cert ../etcd/client.crt \
        --key ../etcd/client.key -H content-type:application/grpc -H te:trailers \
        --data-binary @../put -w %{size_download},%{time_total}\\n";
    let words: Vec<_> = CURL.split_whitespace().collect();
    let mut curl = machine.namespaces().command(&machine.path(""), &words);
    let url = format!("https://{}:2379/etcdserverpb.KV/Put", machine.address());
    curl.args(["-o", "/dev/null", &url].repeat(count));
    let millis = |line: &str| {
        // A failed call has no body.
        let (_, seconds) = line.split_once(',').filter(|(bytes, _)| *bytes != "0")?;
        Some(seconds.parse::<f64>().ok()? * 1e3)
    };
    let all: Option<_> = output_of(curl)?.lines().map(millis).collect();
    all.ok_or_else(|| Error::LoadReport("etcd has refused a put".to_owned()))
}
