//! The defaults on small and large machines, whose cores are emulated.

use std::fs::{self, File};
use std::path::Path;
use std::process::Command;

use hsm_e2e::front::{configuration, replace};
use hsm_e2e::memory::resident_kib;
use hsm_e2e::{ProxyProcess, Stack, StackOptions, Upstream, address, binary, run, tool, wait};
use tempfile::TempDir;

struct EmulatedMachine {
    directory: TempDir,
    cores: usize,
}

impl EmulatedMachine {
    fn new(cores: usize) -> Self {
        let directory = tempfile::tempdir().unwrap();
        fs::write(directory.path().join("cores.c"), include_str!("machine_size/cores.c")).unwrap();
        let arguments = ["-shared", "-fPIC", "-o", "cores.so", "cores.c"];
        run(Command::new("cc").args(arguments).current_dir(&directory)).success();
        Self { directory, cores }
    }

    fn command(&self, program: &Path) -> Command {
        let mut command = Command::new(program);
        command.env("LD_PRELOAD", self.directory.path().join("cores.so"));
        command.env("EMULATED_CORES", self.cores.to_string());
        // glibc counts the cores itself.
        command.env("MALLOC_ARENA_MAX", (8 * self.cores).to_string());
        command
    }

    fn stack(&self) -> Stack {
        Stack::start_with_command(self.command(&binary("hsm-proxy")), StackOptions::default())
    }

    /// Starts a proxy. `settings` are added to `[proxy]`, and `site` to its site.
    fn proxy(
        &self,
        mut command: Command,
        stack: &Stack,
        to: &str,
        settings: &str,
        site: &str,
    ) -> ProxyProcess {
        let [address] = address::free();
        let path = self.directory.path();
        let text = configuration(stack, &path.join("localhost.pem"), address, to);
        let text = text.replace("[hsm]", &format!("{settings}\n[hsm]")) + site;
        command.stderr(File::create(path.join("log")).unwrap());
        ProxyProcess::run(command, address, stack, path, &text)
    }

    fn log(&self) -> String {
        fs::read_to_string(self.directory.path().join("log")).unwrap()
    }
}

#[test]
#[ignore = "slow"]
fn the_defaults_start_reload_and_pass_a_drill() {
    let curl = tool::require("curl");
    let upstream = Upstream::start();
    for &cores in hsm_e2e::sample_or_full(&[1, 192][..], &[1, 64, 192]) {
        let machine = EmulatedMachine::new(cores);
        let stack = machine.stack();
        let [admin] = address::free();
        let command = || machine.command(&binary("hsm-proxy"));
        let settings = format!("http3 = true\nadmin-listen = '{admin}'");
        let proxy = machine.proxy(command(), &stack, &upstream.url(), &settings, "");
        let total = |name: &str| -> u64 {
            let url = format!("http://{admin}/metrics");
            let page = run(stack.curl(&curl).arg(url)).success();
            let series = page.lines().filter(|it| it.starts_with(&format!("hsm_proxy_{name}{{")));
            series.map(|line| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap()).sum()
        };
        let await_engines = || wait::eventually("both engines are up", || total("engine_up") == 2);
        let operate = |arguments: &str| {
            run(command().args(arguments.split(' ')).arg("--config").arg(&proxy.file)).success()
        };
        await_engines();
        operate("check");
        (0..4).for_each(|_| drop(proxy.get(&stack, &curl)));
        replace(&proxy.file, fs::read_to_string(&proxy.file).unwrap() + "hsts = 'max-age=5'\n");
        operate("reload");
        (0..4).for_each(|_| drop(proxy.get(&stack, &curl)));
        for name in ["requests_total", "request_seconds_count", "upstream_seconds_count"] {
            wait::eventually(name, || total(name) == 8);
        }

        operate("drill --yes --kill 0 --for 1s --around 500ms --max-latency 10s");
        await_engines();
        let log = machine.log();
        assert_eq!(total("engine_losses_total"), 1, "{log}");
        assert_eq!(log.matches("no connection to the engine").count(), 1, "{log}");
        assert_eq!(log.matches("the engine is ready").count(), 3, "{log}");

        let mut reload = machine.command(&binary("hsm-engine"));
        run(reload.args(["reload", "--config"]).arg(stack.state_dir().join("engine.toml")))
            .success();
        await_engines();
        proxy.get(&stack, &curl);
    }
}

#[test]
#[ignore = "slow"]
fn default_workers_fit_the_descriptors_and_check_names_explicit_ones() {
    let machine = EmulatedMachine::new(192);
    let stack = Stack::start();
    let command = || {
        let mut command = machine.command(Path::new("prlimit"));
        command.arg("--nofile=128:1024").arg(binary("hsm-proxy"));
        command
    };
    let proxy = machine.proxy(command(), &stack, "respond:200", "http3 = true", "");
    proxy.get(&stack, &tool::require("curl"));

    let file = proxy.file.with_file_name("explicit.toml");
    let text = fs::read_to_string(&proxy.file).unwrap();
    fs::write(&file, text.replace("[hsm]", "workers = 192\n[hsm]")).unwrap();
    drop(proxy);
    let problem = "proxy.workers = 192 needs 2328 file descriptors";
    let check = run(command().args(["check", "--config"]).arg(&file));
    assert!(check.code != Some(0) && check.stdout.contains(problem), "{check:?}");
    assert!(check.stdout.contains("limits.connections = 20000 can't be reached"), "{check:?}");
    let start = run(command().args(["run", "--config"]).arg(&file));
    assert!(start.code != Some(0) && start.stderr.contains(problem), "{start:?}");
}

#[test]
#[ignore = "slow"]
fn logins_leave_no_memory_in_an_engine() {
    let machine = EmulatedMachine::new(64);
    let stack = machine.stack();
    let resident = || resident_kib(stack.engine_pid(0)) + resident_kib(stack.engine_pid(1));
    for _ in 0..20 {
        run(stack.hsm_with_password("web").args(["key", "list"])).success();
    }
    assert!(resident() < 100 << 10, "both engines have {} KiB", resident());
}

#[test]
#[ignore = "slow"]
fn idle_workers_return_the_memory_of_compression() {
    let machine = EmulatedMachine::new(64);
    let stack = Stack::start();
    let site = format!("compress = ['gzip']\nbody = '{}'\n", "text ".repeat(400));
    let command = Command::new(binary("hsm-proxy"));
    let mut proxy = machine.proxy(command, &stack, "respond:200", "workers = 64", &site);
    let pid = proxy.program().pid().as_raw_pid();
    let get_pages = |coding: &str| {
        let mut curl = stack.curl(&tool::require("curl"));
        curl.args(["--http1.1", "--head", "-XGET", "-HConnection: close"]);
        curl.arg(format!("-HAccept-Encoding: {coding}"));
        run(curl.arg(format!("https://localhost:{}/[1-150]", proxy.address.port()))).success()
    };
    get_pages("identity");
    let before = resident_kib(pid);
    assert_eq!(get_pages("gzip").matches("gzip").count(), 150);
    // Unoptimized compression also leaves 8 MiB of stacks.
    wait::eventually("the memory returns", || resident_kib(pid) < before + (13 << 10));
}
