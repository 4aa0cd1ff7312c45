//! Runs the CloudFormation template's user data on three Debian machines, with the real packages
//! and AWS CLI. `aws/mock.py` mocks AWS, and the workstation acts as the load balancer.

mod instance;

use std::fs;

use hsm_e2e::wait;
use hsm_hosts::Network;
use serde_json::Value;
use tempfile::TempDir;

use crate::internal_certificates::{PREPARATION, Steps, old_keys, publish_function};
use crate::json::{items, text};
use crate::workstation::{Workstation, commands, page_commands};
use instance::Instance;

const MOCK: &str = "python3 \"$TESTS/aws/mock.py\"";

/// The surroundings of a stack's machines.
struct Stack {
    operator: Workstation,
    plan: Value,
    network: Network,
    _folder: TempDir,
}

impl Stack {
    /// Runs `prepare` on the workstation, and then creates the stack and its three machines.
    fn create(prepare: &str) -> (Self, [Instance; 3]) {
        let folder = tempfile::tempdir().unwrap();
        let network = Network::create();
        let operator = Workstation::boot(&network, folder.path(), &[]);
        operator.sh(prepare);
        deploy(&operator, "");
        operator.serve("aws", &format!("exec {MOCK} serve"));
        operator.until("connects 10.77.0.1 4566");
        let plan = operator.attempt(&format!("{MOCK} plan")).json();
        let stack = Self { operator, plan, network, _folder: folder };

        let machines = [1, 2, 3].map(|number| stack.launch(number));
        machines.iter().for_each(Instance::await_signal);
        machines[0].run(&commands("## On a machine")).success();
        for file in ["ca.pem", "www.csr"] {
            let content = machines[0].run(&format!("cat {file}")).success();
            fs::write(stack.operator.path(file), content).unwrap();
        }
        machines.iter().for_each(|machine| stack.await_site(machine));
        stack.operator.sh(&format!("echo {} www.example.org >>hosts", machines[1].address));
        (stack, machines)
    }

    fn launch(&self, number: usize) -> Instance {
        Instance::launch(&self.operator, &self.network, &self.plan, number)
    }

    fn await_site(&self, machine: &Instance) {
        let address = &machine.address;
        for check in items(&self.plan["health"]) {
            self.operator.until(&format!("curl --fail -m5 http://{address}:{}", text(check)));
        }
        self.operator.until(&format!("visit --connect-to ::{address}: | grep -x 'a page'"));
    }

    /// A login needs a commit, which needs the vote of `voter` while `other` is off.
    fn assert_votes(&self, voter: &Instance, other: &mut Instance) {
        other.power_off();
        let login = "hsm --user web --password-file /etc/hsm-proxy/password key info www";
        wait::eventually("a commit", || voter.run(login).code == Some(0));
        other.boot(&self.operator, &self.network);
        self.await_site(other);
    }
}

fn deploy(operator: &Workstation, parameters: &str) {
    operator.follow_doc_section("## Create the stack");
    operator.sh(&format!("aws cloudformation deploy Upstream=http://10.77.0.1 {parameters}"));
}

#[test]
#[ignore = "manual: cargo xtask images --check"]
fn three_machines_serve_the_site_and_the_first_can_be_replaced() {
    let (stack, mut machines) = Stack::create("");
    let operator = &stack.operator;
    machines[0].run("grep -x 'mib = 8192' /etc/hsm-engine/engine.toml").success();
    let second = machines[1].address.clone();
    for port in [2223, 2379] {
        assert_ne!(operator.attempt(&format!("connects {second} {port}")).code, Some(0));
    }

    operator.assert_no_downtime("machine 1 lost and replaced, the engines of 2 stopped", || {
        machines[1].run("systemctl stop hsm-engine").success();
        machines[0].power_off();
        machines[0] = stack.launch(1);
        machines[0].await_signal();
    });
    stack.await_site(&machines[0]);
    let [first, _, third] = &mut machines;
    stack.assert_votes(first, third);

    operator.assert_no_downtime("an update with a wrong certificate refused", || {
        operator.sh("cp other/tls/client.crt deploy/aws/chain.pem");
        deploy(operator, "Certificate=chain");
        let update = machines[1].run("hsm-update 2>&1");
        assert!(update.code != Some(0) && update.stdout.contains("www.example.org"), "{update:?}");
    });
    operator.sh("certify; cp www.pem deploy/aws/chain.pem");
    deploy(operator, "Certificate=chain");
    let etcd_pid = "systemctl show --property=MainPID hsm-etcd";
    let before = machines[1].run(etcd_pid).success();
    machines[1].run("hsm-update").success();
    assert_eq!(machines[1].run(etcd_pid).success(), before);
    stack.await_site(&machines[1]);

    operator.serve("acme", "serve_acme");
    operator.until("trust_acme");
    deploy(operator, "Certificate=acme AcmeDirectory=https://10.77.0.1:14000/dir");
    let anchor = operator.sh("cat other/etcd/ca.crt");
    machines[1].run(&format!("echo '{anchor}' >>/etc/ssl/certs/ca-certificates.crt")).success();
    machines[1].run("hsm-update").success();
    stack.await_site(&machines[1]);
}

/// `tests/engines/earlier_release.rs` says how to build the old programs. They must still be in
/// their checkout. `docs/internals/testing.md` has the command.
#[test]
#[ignore = "manual: set HSM_OLD_BIN_DIR to the programs of 0.8.0"]
fn a_stack_of_the_previous_release_is_updated_and_its_machines_replaced() {
    let old = std::env::var("HSM_OLD_BIN_DIR").expect("$HSM_OLD_BIN_DIR");
    let (stack, mut machines) = Stack::create(&format!("use_old_release '{old}'"));
    let operator = &stack.operator;
    // `use_old_release` gives its packages the version 0.
    let is_new = |machine: &Instance| {
        machine.run("dpkg-query --show --showformat='${Version}' hsm-tools").success() != "0"
    };
    assert!(!machines.iter().any(is_new));

    operator.sh("use_current_release");
    deploy(operator, "");
    operator.assert_no_downtime("an update from 0.8.0", || {
        for machine in &machines {
            machine.run("hsm-update").success();
        }
    });
    assert!(machines.iter().all(is_new));
    machines.iter().for_each(|machine| stack.await_site(machine));

    operator.assert_no_downtime("machine 1 replaced while etcd is down", || {
        machines[0].power_off();
        for machine in &machines[1..] {
            machine.run("systemctl stop hsm-etcd").success();
        }
        machines[0] = stack.launch(1);
        wait::until("machine 1 finds no member", 10 * wait::DEFAULT_TIMEOUT, || {
            std::thread::sleep(std::time::Duration::from_secs(1));
            let log = machines[0].run("cat /var/log/user-data").stdout;
            log.contains("can't use etcd at").then_some(())
        });
        machines[0].run("test ! -e /var/lib/hsm-etcd/member").success();
        for machine in &machines[1..] {
            machine.run("systemctl start hsm-etcd").success();
        }
        machines[0].await_signal();
    });
    stack.await_site(&machines[0]);
    let [first, _, third] = &mut machines;
    stack.assert_votes(first, third);

    replace_keys(&stack, &machines);

    // This one joins with the new certificates.
    machines[2].power_off();
    machines[2] = stack.launch(3);
    machines[2].await_signal();
    stack.await_site(&machines[2]);
    let [first, _, third] = &mut machines;
    stack.assert_votes(third, first);
}

/// Returns the old keys that a machine's checks name.
fn report(machine: &Instance) -> String {
    let checks = "hsm-engine check; hsm-proxy check
                  hsm-store-link check --config /etc/hsm-store-link/link.toml";
    old_keys(&machine.run(checks).success())
}

/// Follows docs/aws.md under load.
fn replace_keys(stack: &Stack, machines: &[Instance; 3]) {
    let anchor = || machines[1].run("cat /etc/hsm-proxy/ca.crt").success();
    let old_anchor = anchor();
    let preparation = page_commands("aws.md", PREPARATION);
    let preparation = preparation.replace("CERTIFICATES_ARN", "Certificates");
    let variables = preparation.lines().next().unwrap().replace("mkdir both", "");
    let publish = publish_function(&preparation);
    let steps = Steps::read("/root");
    let on_first = |lines: &str| machines[0].run(&format!("cd\n{lines}")).success();

    stack.operator.assert_no_downtime("all keys replaced", || {
        on_first(&format!(
            "{preparation}
             get='aws secretsmanager get-secret-value --query SecretString --output text'
             $get --secret-id AdminPassword >admin; $get --secret-id CaPassword >ca"
        ));
        on_first(&format!("cd new/tls\n{}", steps.add_anchor));
        // The first round also renews the site's certificate.
        on_first(
            "hsm --user web --password-file /etc/hsm-proxy/password \
             key set-attribute www --label www-old",
        );
        deploy(&stack.operator, "Certificate=private-2");
        for round in &steps.rounds {
            println!("{round}");
            on_first(&format!("{variables}\n{publish}\n{round}"));
            for machine in machines {
                machine.run("hsm-update").success();
            }
        }
        on_first(&format!("cd new/tls\n{}\ncd; rm -r new both", steps.drop_anchor));
        // The visitors' proxy must now use the new certificates to reach other engines.
        machines[1].run("systemctl stop hsm-engine; sleep 3; systemctl start hsm-engine").success();
    });
    assert!(!anchor().contains(old_anchor.trim()), "the old anchor is still trusted");
    for machine in machines {
        wait::eventually("the engines run", || machine.run("hsm cluster info").code == Some(0));
        assert_eq!(report(machine), "");
        machine.run("test ! -e /etc/hsm-proxy/ca.key").success();
    }
}
