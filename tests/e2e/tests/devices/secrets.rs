//! Searches the proxy, the engines and their files for the private key of a site in a device.

use std::fs;
use std::process::Command;

use hsm_e2e::needle::{Needle, encodings};
use hsm_e2e::{ExternalKey, files, memory, run, tool};
use hsm_hosts::device::{PIN, TOKEN, TestDevice};

use crate::cluster::DeviceCluster;

/// Returns the needles that occur in the memory of these processes.
pub(crate) fn in_memory(pids: &[i32], needles: &[Needle]) -> Vec<String> {
    let bytes: Vec<_> = needles.iter().map(|needle| &needle.bytes[..]).collect();
    let mut hits = Vec::new();
    for pid in pids {
        let counts = memory::occurrences_of_each(*pid, &bytes).unwrap();
        let found = needles.iter().zip(counts).filter(|(_, count)| *count > 0);
        hits.extend(found.map(|(needle, _)| format!("process {pid}: {}", needle.what)));
    }
    hits
}

/// The key is imported into the token, because a test can't search for one that it does not know.
#[test]
#[ignore = "needs root, softhsm"]
fn the_key_and_the_pin_are_in_no_memory_or_file_of_proxy_or_engine() {
    tool::require_root();
    let [openssl, softhsm] = tool::require_all(["openssl", "softhsm2-util"]);
    let [first, second] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let [in_device, in_software] =
        [&first, &second].map(|directory| ExternalKey::generate(&openssl, directory.path()));
    let device = TestDevice::softhsm();
    let mut import = Command::new(softhsm);
    import.envs(device.env()).arg("--import").arg(&in_device.pem);
    run(import.args(["--token", TOKEN, "--pin", PIN, "--label", "a.example", "--id", "01"]))
        .success();

    let mut cluster = DeviceCluster::start(&device.settings(), "");
    let adopt = "device adopt main pkcs11:object=a.example --owner web --usage tls-server";
    cluster.engines.as_user("alice", adopt).success();
    let import = "key import --label b.example --usage tls-server --file";
    cluster.engines.as_user("web", &*format!("{import} {}", in_software.pem.display())).success();
    let hosts = ["a.example", "b.example"];
    hosts.iter().for_each(|host| cluster.certify(host));
    cluster.start_proxy(&hosts.map(|host| cluster.proxy.site(host)).concat());
    let _connections = hosts.map(|host| cluster.connect(host).unwrap());

    let supervisor = fs::read_to_string(cluster.engines.path("run/supervisor.pid")).unwrap();
    let replicas = [0, 1].map(|replica| cluster.engines.pid(replica));
    let others = [supervisor.trim().parse().unwrap(), cluster.proxy.pid()];
    let mut needles = encodings("the key", &in_device.scalar);
    needles.extend(encodings("the PIN", PIN.as_bytes()));
    let none: [String; 0] = [];
    assert_eq!(in_memory(&[replicas, others].concat(), &needles), none);
    assert_eq!(files::hits(&cluster.engines.path(""), None, &needles), none);
    // The same search finds a software key.
    assert_ne!(in_memory(&replicas, &encodings("the other key", &in_software.scalar)), none);
}
