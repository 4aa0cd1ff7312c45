//! Follows the guide to several key machines, each with its own systemd, etcd member and network.

mod anchor;
mod network;
mod released;

use hsm_e2e::{CommandOutput, KeyInventory, Machine, tool, wait};
use serde_json::json;

use crate::acme::LogOnFailure;
use crate::devices::{RAW_TPM, start_tpm};
use crate::key_machine::{copy, data, follow, follow_block};
use crate::recovery::TYPED;
use crate::setup::{ENGINE, assert_fails, read, serve, write};
use network::{
    AS_ADMIN, Network, add_machine, assert_no_loss, await_discovery, join_command, serves,
};

const PAGE: &str = include_str!("../../../../docs/key-cluster.md");
const ANSWERS: &[(&str, &str)] = &[("assword", TYPED), ("Type yes", "yes")];

/// Runs a command as the proxies' user, whose password every key machine has.
fn as_web(keys: &Machine, line: &str) -> CommandOutput {
    keys.run(&format!("hsm --user web --password-file /etc/hsm-engine/proxy.password {line}"))
}

fn create_key(keys: &Machine, label: &str) -> CommandOutput {
    as_web(keys, &format!("key generate-symmetric aes --label {label}"))
}

/// Waits until a machine has acknowledged a new key, and returns its label.
fn await_change(keys: &Machine, prefix: &str) -> String {
    let mut labels = (1..).map(|attempt| format!("{prefix}-{attempt}."));
    wait::until(prefix, wait::DEFAULT_TIMEOUT, || {
        labels.next().filter(|label| create_key(keys, label).code == Some(0))
    })
}

fn await_keys(keys: &Machine, labels: &[String]) {
    wait::eventually("the machine has all keys", || {
        let list = as_web(keys, "key list").stdout;
        labels.iter().all(|label| list.contains(label))
    });
}

/// Waits until a machine reports that it is cut off, and checks that it refuses a change.
fn assert_cut_off(keys: &Machine) {
    wait::eventually("the machine is cut off", || {
        let status = keys.run("hsm-engine store status");
        status.code == Some(69) && status.stdout.contains("--remove-machine ADDRESS --force")
    });
    let refused = create_key(keys, "refused");
    assert!(refused.code != Some(0) && refused.stderr.contains("store"), "{refused:?}");
}

fn remove_command(number: u8) -> String {
    format!("hsm setup --timeout 100 {AS_ADMIN} --remove-machine keys{number}.example.org")
}

#[test]
#[ignore = "slow; needs privileged, systemd, iproute2, etcd"]
fn the_guide_grows_to_three_replaces_the_first_and_shrinks_under_load() {
    let network = &Network::new();
    let web1 = &network.web1;
    let keys1 = &network.first_key_machine();
    let web2 = &network.second_web_machine(keys1);
    let [keys2, keys3, keys4] = &[2, 3, 4].map(|number| network.boot_keys(number));
    let _logs = [keys1, keys2, keys3, keys4].map(LogOnFailure);
    let machines = &[("keys1", keys1), ("keys2", keys2), ("keys3", keys3)];
    let mut labels = vec![await_change(keys1, "one")];

    assert_no_loss(&[web1, web2], || {
        let transcript = follow("## Add a key machine", machines, ANSWERS);
        assert!(transcript.contains("yields every key"), "{transcript}");
        assert!(transcript.contains("the sites keep working for 7 days"), "{transcript}");
        let block = PAGE.split("```console\n").find(|it| it.contains("--out keys3.join")).unwrap();
        let transcript = follow_block(block.split_once("```").unwrap().0, machines, ANSWERS);
        assert!(transcript.contains("Any 1 of the 3 may fail"), "{transcript}");
        follow("## Upgrades", machines, ANSWERS);
        let mut inventory = KeyInventory::default();
        for machine in [keys1, keys2, keys3, web1, web2] {
            inventory.add_machine(machine);
        }
        inventory.add_engines_of(keys3, "/root/admin.password");
        inventory.assert_recommended(&[("www.example.org", "the test imports its own site key")]);
        assert_etcd_refuses_web_machines(web1, keys3);
        for web in [web1, web2] {
            await_discovery(web, 3);
        }

        // An orderly shutdown stops the engines before their link.
        keys1.run("systemctl stop hsm-engine").success();
        wait::eventually("the link reports no engines", || {
            keys2.run("hsm setup --list").stdout.contains("keys1.example.org  no-engines")
        });
        network.power_off(keys1, 1);
        follow("## Replace a key machine", machines, ANSWERS);
        add_machine(keys3, 4, keys4);
        keys4.run(&join_command(4)).success();
        labels.push(await_change(keys4, "three"));
        for web in [web1, web2] {
            await_discovery(web, 4);
        }

        for (keys, number) in [(keys2, 2), (keys3, 3)] {
            let removed = data(keys4.run(&format!("{} --output json", remove_command(number))));
            assert_eq!(removed["may_fail"], 0);
            network.power_off(keys, number);
        }
    });

    // The last machine descends from the first through two others, and can do all that it could.
    await_keys(keys4, &labels);
    let info = data(keys4.run(&format!("hsm --output json --user admin {AS_ADMIN} cluster info")));
    assert_eq!(info["machines"].as_array().unwrap().len(), 1, "{info}");
    assert_eq!(info["machines"][0]["stale_for_secs"], 7 * 86_400);
    assert!(!read(keys4, ENGINE).contains("allow-clients"));
    keys4.run(&format!("hsm --user admin {AS_ADMIN} backup create")).success();
    keys4.run("hsm setup --add-proxy web3 --out web3.join").success();
    assert_fails(&keys4.run(&remove_command(1)), 1, "key machines: keys4.example.org");
    assert_fails(&keys4.run(&remove_command(4)), 2, "is this machine");
    web1.reboot();
    wait::eventually("web1 serves", || serves(web1));
}

fn assert_etcd_refuses_web_machines(web: &Machine, keys: &Machine) {
    copy(web, "/etc/hsm-proxy/remote", keys);
    for port in [2379, 2380] {
        let get = |certificate: &str, key: &str| {
            keys.run(&format!(
                "curl -fsS --http1.1 --cacert /etc/hsm-etcd/ca.crt --cert {certificate} \
                 --key {key} https://keys1.example.org:{port}/version"
            ))
        };
        get("/etc/hsm-etcd/member.crt", "/etc/hsm-etcd/member.key").success();
        let refused = get("/etc/hsm-proxy/remote/client.pem", "/etc/hsm-proxy/remote/client.key");
        assert!(refused.code != Some(0) && refused.stdout.is_empty(), "{refused:?}");
    }
    keys.run("rm -r /etc/hsm-proxy").success();
    for file in ["ca.crt", "member.crt"] {
        let text = keys.run(&format!("openssl x509 -noout -text -in /etc/hsm-etcd/{file}"));
        assert!(text.success().contains("P-384"), "{file}");
    }
}

#[test]
#[ignore = "slow; needs privileged, systemd, iproute2, etcd"]
fn either_of_two_may_be_off_and_a_forced_removal_holds() {
    let network = &Network::new();
    let web1 = &network.web1;
    let keys1 = &network.first_key_machine();
    let keys2 = &network.boot_keys(2);
    let _logs = [keys1, keys2, web1].map(LogOnFailure);
    let machines = &[("keys1", keys1), ("keys2", keys2)];
    add_machine(keys1, 2, keys2);
    keys2.run(&join_command(2)).success();
    await_discovery(web1, 2);
    let mut labels = vec![await_change(keys2, "two")];

    for (off, number, on) in [(keys1, 1, keys2), (keys2, 2, keys1)] {
        network.power_off(off, number);
        assert_cut_off(on);
        web1.reboot();
        wait::eventually("web1 serves", || serves(web1));
        wait::eventually("web1 reports it", || {
            let status = web1.run("curl -s http://127.0.0.1:9443/readyz").stdout;
            status.contains("changes have stopped") && status.contains("--remove-machine")
        });
        if number == 1 {
            network.power_on(off, number);
            labels.push(await_change(off, "returned"));
            await_keys(on, &labels);
        }
    }

    assert_fails(&keys1.run(&remove_command(2)), 75, "add --force");
    assert_no_loss(&[web1], || {
        let transcript = follow("## If a machine fails", machines, ANSWERS);
        assert!(transcript.contains("Are all others off?"), "{transcript}");
    });
    labels.push(await_change(keys1, "forced"));

    network.power_on(keys2, 2);
    assert_cut_off(keys2);
    // Its member keeps exiting, so the message depends on the moment.
    let forced = keys2.run("hsm setup --timeout 10 --remove-machine keys1.example.org --force");
    assert!(forced.code == Some(75) && !forced.stderr.contains("cluster without"), "{forced:?}");
    assert_fails(&keys2.run(&join_command(2)), 1, "was removed from the cluster");
    follow("## Erase a key machine", machines, ANSWERS);
    add_machine(keys1, 2, keys2);
    keys2.run(&join_command(2)).success();
    await_keys(keys2, &labels);

    // A second forced start would drop the new member.
    keys1.run("systemctl restart hsm-etcd").success();
    await_change(keys1, "restarted");
    await_change(keys2, "still-a-member");
}

#[test]
#[ignore = "variant of outages::any_one_host_may_fail; \
            slow; needs privileged, systemd, iproute2, etcd"]
fn three_survive_a_partition_and_a_power_cut_and_all_refuse_a_removed_web_machine() {
    let network = &Network::new();
    let web1 = &network.web1;
    let keys1 = &network.first_key_machine();
    let [keys2, keys3] = &[2, 3].map(|number| network.boot_keys(number));
    let all = [(keys1, 1), (keys2, 2), (keys3, 3)];
    let _logs = [keys1, keys2, keys3].map(LogOnFailure);
    for (keys, number) in &all[1..] {
        add_machine(keys1, *number, keys);
        keys.run(&join_command(*number)).success();
    }
    let web2 = &network.second_web_machine(keys3);
    await_discovery(web1, 3);

    // The web machines still reach the isolated one.
    let routes = |verb: &str| {
        keys1.run(&format!("for n in 2 3; do ip route {verb} blackhole 192.0.2.$n; done")).success()
    };
    let mut labels = Vec::new();
    assert_no_loss(&[web1, web2], || {
        routes("add");
        assert_cut_off(keys1);
        labels.push(await_change(keys2, "majority"));
        routes("delete");
        await_keys(keys1, &labels);
    });

    let list_keys_at = |number: u8| {
        web2.run(&format!(
            "cd /etc/hsm-proxy/remote; hsm --engine tcp://keys{number}.example.org:2223 \
             --tls-name hsm.internal --tls-ca trust-anchor.pem --tls-certificate client.pem \
             --tls-key client.key --user web --peer key list"
        ))
    };
    for (_, number) in all {
        list_keys_at(number).success();
    }
    network.power_off(keys1, 1);
    await_change(keys2, "without-the-first");
    assert_fails(&keys2.run("hsm setup --timeout 10 --remove-proxy web2"), 75, "machine 0");

    // The power fails while keys are being created.
    let writer = "for n in $(seq 9999); do hsm --user web --password-file \
                  /etc/hsm-engine/proxy.password key generate-symmetric aes --label cut-$n. \
                  >/dev/null 2>&1 && echo cut-$n.; test -e stop && break; done; touch stopped";
    keys3.run(&format!("setsid sh -c '{writer}' >acknowledged 2>&1 &")).success();
    wait::eventually("keys are created", || keys3.run("test -s acknowledged").code == Some(0));
    network.power_off(keys2, 2);
    network.power_off(keys3, 3);
    wait::eventually("the writer ends", || keys3.run("touch stop; ls stopped").code == Some(0));
    labels.extend(keys3.run("cat acknowledged").success().lines().map(str::to_owned));

    for (keys, number) in all {
        network.power_on(keys, number);
    }
    for (keys, number) in all {
        labels.push(await_change(keys, &format!("after-{number}")));
        await_keys(keys, &labels);
    }
    keys1.run("hsm setup --remove-proxy web2").success();
    for (_, number) in all {
        assert_fails(&list_keys_at(number), 69, "removed");
    }
    assert!(!serves(web2));
    wait::eventually("web1 serves", || serves(web1));
}

#[test]
#[ignore = "variant of key_machine::each_mistake_is_explained; \
            slow; needs privileged, systemd, iproute2, etcd, python3, faketime, nftables"]
fn each_mistake_is_explained_and_each_step_can_be_interrupted() {
    tool::require_all(["python3", "faketime", "nft"]);
    let network = &Network::new();
    let keys1 = &network.first_key_machine();
    let [keys2, keys3] = &[2, 3].map(|number| network.boot_keys(number));
    let _logs = [keys1, keys2].map(LogOnFailure);
    let add = "hsm setup --timeout 100 --add-machine keys2.example.org --out keys2.join";
    assert_fails(&keys2.run(add), 1, "this is not a key machine");

    let engine = read(keys1, ENGINE);
    for (table, message) in [("[[device]]\nname = 'main'", "a device"), ("[cluster]", "by hand")] {
        write(keys1, ENGINE, &format!("{engine}{table}\n"));
        assert_fails(&keys1.run(add), 1, message);
    }
    write(keys1, ENGINE, &engine);
    let with_etcd = |keys: &Machine, script: &str, line: &str| {
        keys.run(&format!(
            "printf '#!/bin/sh\\n{script}\\n' >/run/etcd; install /run/etcd /usr/local/bin/fake; \
             unshare --mount sh -c 'for etcd in /usr/bin/etcd /usr/local/bin/etcd; do \
             mount --bind /usr/local/bin/fake $etcd; done 2>/dev/null; {line}'"
        ))
    };
    assert_fails(&with_etcd(keys1, "exit 127", add), 1, "apt install etcd-server");
    assert_fails(&with_etcd(keys1, "echo etcd Version: 3.3.25", add), 1, "older than 3.4.23");
    serve(keys1, "sh -c 'echo $$ >pid; exec python3 -m http.server 2379'", 2379);
    assert_fails(&keys1.run(add), 1, "systemctl mask --now etcd");
    keys1.run("kill $(cat pid) && tail -s 0.1 --pid $(cat pid) -f /dev/null").success();
    keys1.run("test ! -e /etc/hsm-etcd").success();

    run_with_a_kill_after_each_step(keys1, add, || {});
    assert_eq!(data(keys1.run(&format!("{add} --output json")))["made"], json!([]));
    assert_fails(&keys1.run(&add.replacen("keys2", "keys3", 1)), 73, "exists already");
    for keys in [keys2, keys3] {
        copy(keys1, "keys2.join", keys);
    }

    let join = &join_command(2);
    let with_closed = |keys: &Machine, rule: &str, line: &str| {
        let chain = format!("chain input {{ type filter hook input priority 0; {rule}; }}; ");
        keys.run(&format!("nft 'table inet test {{ {chain} }}'")).success();
        let output = keys2.run(line);
        keys.run("nft delete table inet test").success();
        output
    };
    // faketime names a semaphore after its pid, which other tests' pid namespaces use too.
    let with_clock = |offset: &str| {
        let line = format!("mount -t tmpfs tmpfs /dev/shm && faketime -f {offset} {join}");
        keys2.run(&format!("unshare --mount sh -c '{line}'"))
    };
    let edited = |edit: &str| format!("umask 077; {edit} <keys2.join >x; hsm setup --join x");
    for (output, code, message) in [
        (with_clock("-2d"), 69, "compare the clocks"),
        (with_clock("+5m"), 1, "compare the clocks"),
        (with_closed(keys1, "tcp dport 2379 reject", join), 69, "each firewall admits"),
        (with_closed(keys1, "tcp dport 2380 reject", join), 69, "each firewall admits"),
        (with_etcd(keys2, "echo etcd Version: 3.99.0", join), 1, "the same minor version"),
        (keys2.run(&edited("head -n -3")), 65, "is damaged"),
        (keys2.run(&edited("sed s/keys2/keys3/")), 65, "for another address"),
        (keys2.run("hsm setup --join keys2.join"), 2, "needs an admin's password"),
        (keys3.run(join), 69, "this machine connects from 192.0.2.3"),
        (keys1.run(join), 1, "this machine is keys1.example.org"),
    ] {
        assert_fails(&output, code, message);
    }
    for keys in [keys2, keys3] {
        keys.run("test ! -e /etc/hsm-etcd && ! ls /etc/hsm-engine/*").success();
    }

    // A member that the others can't reach is removed again.
    let failed = with_closed(keys2, "iif eth0 tcp dport 2380 reject", &join.replace("100", "15"));
    assert_fails(&failed, 75, "each firewall admits its TCP port 2380");
    assert!(failed.stderr.contains("the cluster is unchanged"), "{failed:?}");
    assert_fails(&keys1.run(&remove_command(2)), 1, "there is no key machine keys2");
    keys2.run("systemctl disable --now hsm-engine && rm -r /etc/hsm-* /var/lib/hsm-*").success();

    let mut steps = 0;
    run_with_a_kill_after_each_step(keys2, join, || {
        steps += 1;
        await_change(keys1, &format!("step-{steps}"));
    });
    // The majority depends on this machine's member, so a repeated command must start it.
    keys2.run("systemctl stop hsm-etcd").success();
    keys1.run("systemctl restart hsm-etcd").success();
    wait::eventually("the command is repeated", || keys2.run(join).code == Some(0));
    let again = data(keys2.run("hsm --output json setup --join keys2.join"));
    assert_eq!(again["made"], json!([]));
    assert_eq!(again["machines"], json!(["keys1.example.org", "keys2.example.org"]));
    assert_fails(&keys1.run(&add.replace("keys2.join", "other")), 1, "already a key machine");

    follow("## Erase a key machine", &[("keys2", keys2)], ANSWERS);
    assert_fails(&keys2.run(join), 1, "this join file was used");
}

#[test]
#[ignore = "manual: takes too long for CI; needs privileged, systemd, iproute2, etcd"]
fn custodians_unseal_each_machine() {
    let network = &Network::new();
    let keys1 = &network.first_key_machine();
    let keys2 = &network.boot_keys(2);
    let _logs = [keys1, keys2].map(LogOnFailure);
    let split = "cluster change-unseal --custodians 2/2 --share-out unseal";
    keys1
        .run(&format!("hsm --user admin {AS_ADMIN} {split} && rm /etc/hsm-engine/unseal"))
        .success();
    write(keys1, ENGINE, &format!("unseal = 'custodians'\n{}", read(keys1, ENGINE)));
    copy(keys1, "unseal-1.share unseal-2.share", keys2);
    let unseal = |keys: &Machine| {
        keys.await_engines();
        for share in [1, 2] {
            keys.run(&format!("hsm cluster unseal --share-file unseal-{share}.share")).success();
        }
    };
    let add = "hsm setup --add-machine keys2.example.org --out keys2.join";
    assert_fails(&keys1.run(add), 75, "systemctl restart hsm-engine");
    keys1.run("systemctl restart hsm-engine").success();
    unseal(keys1);
    add_machine(keys1, 2, keys2);
    assert_fails(&keys2.run(&join_command(2)), 75, "run hsm cluster unseal here");
    // Without saved answers, it resembles a machine that was added by hand.
    keys2.run("mv /etc/hsm-engine/setup.toml .").success();
    assert_fails(&keys2.run("hsm setup --engines-only"), 1, "the engines are sealed");
    let engine = read(keys2, ENGINE);
    write(keys2, ENGINE, &format!("allow-clients = '/etc/clients'\n{engine}"));
    keys2.run("mkdir /etc/clients && touch /etc/clients/web1.pem").success();
    assert_fails(&keys2.run("hsm setup --remove-proxy web1"), 75, "its file is renamed");
    keys2.run("rm /etc/clients/web1.removed").success();
    write(keys2, ENGINE, &engine);
    keys2.run("mv setup.toml /etc/hsm-engine").success();
    unseal(keys2);
    keys2.run(&join_command(2)).success();
    await_keys(keys1, &[await_change(keys2, "unsealed")]);
}

#[test]
#[ignore = "manual: takes too long for CI; needs privileged, systemd, iproute2, etcd, swtpm"]
fn each_machine_keeps_the_unseal_secret_in_its_own_tpm() {
    let network = &Network::new();
    let [keys1, keys2] = &[1, 2].map(|number| network.boot_keys(number));
    let _logs = [keys1, keys2].map(LogOnFailure);
    let variable = format!("SYSTEMD_TPM2_DEVICE={RAW_TPM}");
    for keys in [keys1, keys2] {
        start_tpm(keys);
        let manager = format!("[Manager]\nManagerEnvironment={variable}\n");
        write(keys, "/etc/systemd/system.conf", &manager);
        keys.run("systemctl daemon-reload && mkdir /media/safe").success();
    }
    let answers = "address = 'keys1.example.org'\nadmin-password-file = '/root/admin.password'\n";
    write(keys1, "/etc/answers.toml", answers);
    let options = "--answers /etc/answers.toml --unseal tpm --recovery-dir /media/safe";
    keys1.run(&format!("{variable} hsm setup --engines-only {options}")).success();
    let secret = keys1.run("cat /media/safe/hsm-unseal.secret").success();
    add_machine(keys1, 2, keys2);
    keys2.run("! grep unseal-base64 keys2.join").success();

    assert_fails(&keys2.run(&join_command(2)), 1, "keeps its unseal secret in TPMs");
    let typed = [("Recovery secret", secret.trim()), ("Once more", secret.trim())];
    let joined = keys2.run_with_answers(&format!("{variable} {}", join_command(2)), &typed);
    assert_eq!(joined.code, Some(0), "{joined:?}");
    keys2.run("test -e /etc/hsm-engine/unseal.cred -a ! -e /etc/hsm-engine/unseal").success();
    await_keys(keys1, &[await_change(keys2, "unsealed")]);
}

/// Kills the command after each line that it has made, and calls `between`, until it succeeds.
fn run_with_a_kill_after_each_step(keys: &Machine, line: &str, between: impl FnMut()) {
    let runs = repeat_with_kills(keys, line, "key machines: ", between);
    assert!(runs > 5, "{line}: {runs}");
}

/// Kills each run after its first step, until one prints `result`. Returns the number of runs.
fn repeat_with_kills(keys: &Machine, line: &str, result: &str, mut between: impl FnMut()) -> u8 {
    // The loop waits for the programs that the killed run has started.
    let killed = format!(
        "rm -f said; mkfifo said; setsid {line} 2>said & \
         sed '/^made/q' said; kill -KILL $!; wait $!; code=$?; \
         while kill -0 -$!; do sleep 0.05; done; exit $code"
    );
    let runs = (1..=40).find(|_| {
        let output = keys.run(&killed);
        println!("{}", output.stdout.lines().next_back().unwrap_or_default());
        assert!(matches!(output.code, Some(0 | 137)), "{output:?}");
        between();
        output.stdout.contains(result)
    });
    runs.expect(line)
}
