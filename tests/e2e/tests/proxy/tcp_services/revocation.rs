//! An operator can find the open streams of a client that is no longer accepted.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::process::{Command, Stdio};

use hsm_e2e::front::{configuration, replace};
use hsm_e2e::{OpensslAuthority, Program, ProxyProcess, address, binary, tool, wait};

use super::{accept, listen};
use crate::testbed::Testbed;

#[test]
fn a_reload_reports_the_open_streams_of_clients_that_it_refuses() {
    let openssl = tool::require("openssl");
    let testbed = Testbed::start();
    let directory = tempfile::tempdir().unwrap();
    let directory = directory.path();
    let authority = OpensslAuthority::create(&openssl, directory);
    let upstream = listen();
    let [front] = address::free();
    let site =
        configuration(&testbed.stack, &directory.join("localhost.pem"), front, "respond:200");
    let text = format!(
        "{site}[timeouts]\nsign = '4m'\nhandshake = '1h'\n\
         [[stream]]\nlisten = ['{front}']\nhost = 'example.org'\ncert = {:?}\nto = 'tcp://{}'\n\
         client-auth = 'require'\nclient-ca = {:?}\n",
        testbed.certificate,
        upstream.local_addr().unwrap(),
        directory.join("ca.crt"),
    );
    let log = directory.join("log");
    let mut command = Command::new(binary("hsm-proxy"));
    command.stderr(File::create(&log).unwrap());
    let proxy = ProxyProcess::run(command, front, &testbed.stack, directory, &text);
    let mut streams = ["ann", "bob"].map(|name| {
        authority.issue(name, &format!("DNS:{name}.test"), "clientAuth");
        let arguments = format!(
            "s_client -quiet -connect {front} -servername example.org -cert {name}.crt \
             -key {name}.key"
        );
        let mut client = Command::new(&openssl);
        client.current_dir(directory).args(arguments.split(' ')).stdin(Stdio::piped());
        (Program::start(&mut client), accept(&upstream))
    });

    replace(&proxy.file, text + "client-names = ['ann.test']\n");
    let logged = || fs::read_to_string(&log).unwrap();
    wait::eventually("the stream is reported", || logged().contains("CN=bob"));
    for (client, server) in &mut streams {
        client.child().stdin.as_mut().unwrap().write_all(b"open").unwrap();
        server.read_exact(&mut [0; 4]).unwrap();
    }
    assert_eq!(logged().matches("is no longer accepted").count(), 1, "{}", logged());
}
