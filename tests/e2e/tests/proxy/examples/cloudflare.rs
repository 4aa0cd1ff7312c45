//! A mock of the three calls of Cloudflare's DNS API that an operator's hook uses: list, create and
//! delete, as in <https://developers.cloudflare.com/api/resources/dns/subresources/records/>.

use std::collections::BTreeMap;
use std::fs::{self, Permissions};
use std::io::{self, BufReader, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Arc, Mutex};

use hsm_e2e::{run, tool};
use serde_json::{Value, json};

use crate::testbed::Message;

const API: &str = "https://api.cloudflare.com";
const RECORDS: &str = "/client/v4/zones/YOUR_ZONE_ID/dns_records";

pub(super) struct Cloudflare {
    address: SocketAddr,
    zone: Arc<Mutex<Zone>>,
}

impl Cloudflare {
    /// `name_server` is the HTTP API of pebble's name server, which gets each new record.
    pub(super) fn start(name_server: Option<SocketAddr>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let zone = Arc::new(Mutex::new(Zone { name_server, ..Zone::default() }));
        let shared = Arc::clone(&zone);
        // The thread ends with the test's process.
        std::thread::spawn(move || {
            for stream in listener.incoming().map_while(Result::ok) {
                // A failed exchange makes the hook fail.
                let _ = serve(&stream, &shared);
            }
        });
        Self { address, zone }
    }

    /// Writes the hook and its credentials into `directory`, and returns the hook's path.
    pub(super) fn install_hook(&self, directory: &Path) -> PathBuf {
        let credentials = json!({ "zone-id": "YOUR_ZONE_ID", "token": "YOUR_API_TOKEN" });
        fs::write(directory.join("cloudflare.json"), credentials.to_string()).unwrap();
        let script = include_str!("cloudflare_hook.py");
        assert!(script.contains(API), "the hook would not call the mock");
        let script = script
            .replace(API, &format!("http://{}", self.address))
            .replace("/usr/bin/env python3", tool::require("python3").to_str().unwrap())
            .replace("/etc/hsm-proxy", directory.to_str().unwrap());
        let hook = directory.join("acme-cloudflare");
        fs::write(&hook, script).unwrap();
        fs::set_permissions(&hook, Permissions::from_mode(0o755)).unwrap();
        hook
    }

    pub(super) fn is_empty(&self) -> bool {
        self.zone.lock().unwrap().records.is_empty()
    }

    /// Returns the number of records that were ever created.
    pub(super) fn created(&self) -> usize {
        self.zone.lock().unwrap().created
    }
}

#[derive(Default)]
struct Zone {
    /// The records by their ids.
    records: BTreeMap<String, Value>,
    created: usize,
    name_server: Option<SocketAddr>,
}

impl Zone {
    /// Returns the `result` of a call, or the status of its failure.
    fn call(&mut self, request: &Message) -> Result<Value, u16> {
        if request.header("authorization") != Some("Bearer YOUR_API_TOKEN") {
            return Err(403);
        }
        let [method, target, _] = &request.start;
        let rest = target.strip_prefix(RECORDS).ok_or(404_u16)?;
        match (method.as_str(), rest.split_at_checked(1)) {
            ("GET", Some(("?", query))) => {
                let filters: Vec<_> =
                    query.split('&').filter_map(|it| it.split_once('=')).collect();
                let matches = |record: &&Value| filters.iter().all(|(key, it)| record[*key] == *it);
                Ok(self.records.values().filter(matches).cloned().collect())
            }
            ("POST", None) if request.header("content-type") == Some("application/json") => {
                self.create(serde_json::from_slice(&request.body).unwrap()).ok_or(400)
            }
            ("DELETE", Some(("/", id))) => {
                self.records.remove(id).map(|_| json!({ "id": id })).ok_or(404)
            }
            _ => Err(400),
        }
    }

    /// Returns `None` if the record is invalid or exists already.
    fn create(&mut self, mut record: Value) -> Option<Value> {
        let host = format!("{}.", record["name"].as_str()?);
        let value = record["content"].as_str()?.strip_prefix('"')?.strip_suffix('"')?;
        let is_same = |other: &Value| ["name", "content"].iter().all(|it| other[it] == record[it]);
        let is_valid = record["type"] == "TXT" && matches!(record["ttl"].as_u64()?, 1 | 60..=86400);
        if !is_valid || self.records.values().any(is_same) {
            return None;
        }
        if let Some(name_server) = self.name_server {
            let mut curl = Command::new(tool::require("curl"));
            curl.args(["--silent", "--fail", "--noproxy", "*", "--data"]);
            curl.arg(json!({ "host": host, "value": value }).to_string());
            run(curl.arg(format!("http://{name_server}/set-txt"))).success();
        }
        self.created += 1;
        let id = format!("{:032x}", self.created);
        record["id"] = id.as_str().into();
        self.records.insert(id, record.clone());
        Some(record)
    }
}

fn serve(mut stream: &TcpStream, zone: &Mutex<Zone>) -> io::Result<()> {
    let mut reader = BufReader::new(stream);
    let mut request = Message::read_head(&mut reader)?;
    request.read_body(&mut reader)?;
    let outcome = zone.lock().unwrap().call(&request);
    let (status, body) = match outcome {
        Ok(result) => (200, json!({ "success": true, "errors": [], "result": result })),
        Err(status) => (status, json!({ "success": false, "errors": [{ "message": "refused" }] })),
    };
    let body = body.to_string();
    write!(stream, "HTTP/1.1 {status} Mock\r\nContent-Length: {}\r\n\r\n{body}", body.len())
}

#[test]
#[ignore = "needs python3"]
fn the_hook_is_idempotent_and_changes_only_its_value() {
    let directory = tempfile::tempdir().unwrap();
    let cloudflare = Cloudflare::start(None);
    let hook = cloudflare.install_hook(directory.path());
    let call = |action: &str, value: &str| {
        let mut python = Command::new(tool::require("python3"));
        python.arg(&hook).args([action, "_acme-challenge.example.org.", value]);
        run(python.env("no_proxy", "*"))
    };
    for (action, value) in [
        ("present", "-a"),
        ("present", "-a"),
        ("present", "b"),
        ("cleanup", "-a"),
        ("cleanup", "c"),
    ] {
        call(action, value).success();
    }
    let records = cloudflare.zone.lock().unwrap().records.clone();
    assert_eq!(Vec::from_iter(records.values().map(|record| &record["content"])), ["\"b\""]);

    let credentials = json!({ "zone-id": "YOUR_ZONE_ID", "token": "wrong" });
    fs::write(directory.path().join("cloudflare.json"), credentials.to_string()).unwrap();
    let refused = call("cleanup", "b");
    assert!(refused.code == Some(1) && refused.stderr.contains("answered 403"), "{refused:?}");
}
