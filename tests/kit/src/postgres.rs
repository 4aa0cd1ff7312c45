//! Runs Debian's PostgreSQL in temporary directories.

use std::fs::{File, Permissions};
use std::io::Write;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::fs::{PermissionsExt, chown};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use rustix::process::{Signal, geteuid};
use tempfile::TempDir;

use crate::program::{CommandOutput, Program, run};
use crate::{address, tool, wait};

const TIMEOUT: Duration = Duration::from_secs(120);

/// PostgreSQL refuses to run as root, so it runs as this user if the test runs as root.
const NOBODY: u32 = 65534;

/// A server with the database `hsm`, owned by the unprivileged role `hsm`. It listens on a Unix
/// socket and on the loopback interface, and is stopped on drop.
pub struct PostgresServer {
    programs: PathBuf,
    directory: TempDir,
    address: SocketAddr,
    process: Option<Program>,
}

impl PostgresServer {
    /// Starts a new primary.
    ///
    /// # Panics
    ///
    /// On any failure. The other methods panic likewise.
    pub fn primary() -> Self {
        tool::require("pg_createcluster");
        let versions = std::fs::read_dir("/usr/lib/postgresql").expect("the package postgresql");
        let programs = versions.flatten().map(|version| version.path().join("bin"));
        let programs = programs.filter(|programs| programs.join("initdb").exists()).max();
        let mut server = Self::empty(programs.expect("the package postgresql"));
        let options = ["--username=postgres", "--no-locale", "--no-sync", "--wal-segsize=1"];
        run(server.command("initdb").args(options).arg("data")).success();
        // Only the test can reach the socket; anybody on this machine can reach the port.
        server.write(
            "pg_hba.conf",
            "local all all trust\nlocal replication all trust\n\
                                     host hsm hsm 127.0.0.1/32 trust\n",
        );
        // With mmap, a server that is killed leaves nothing outside of its directory.
        server.configure("shared_buffers = 16MB\ndynamic_shared_memory_type = mmap");
        server.configure("wal_keep_size = 64MB\nwal_retrieve_retry_interval = 100ms");
        server.start();
        server.psql("postgres", "CREATE ROLE hsm LOGIN").success();
        server.psql("postgres", "CREATE DATABASE hsm OWNER hsm").success();
        server
    }

    /// Starts a standby of this server. Commits do not wait for it.
    pub fn standby(&self) -> Self {
        let mut standby = Self::empty(self.programs.clone());
        let options = ["--write-recovery-conf", "--checkpoint=fast", "--no-sync", "--pgdata"];
        run(self.command("pg_basebackup").args(options).arg(standby.path("data"))).success();
        standby.start();
        standby
    }

    /// Starts a standby that each commit waits for.
    pub fn synchronous_standby(&mut self) -> Self {
        let standby = self.standby();
        self.restart_with("synchronous_standby_names = 'walreceiver'");
        self.await_true("SELECT sync_state = 'sync' FROM pg_stat_replication");
        standby
    }

    fn empty(programs: PathBuf) -> Self {
        // Not in TMPDIR, which the server's user may be unable to enter, and whose path may be too
        // long for a socket.
        let owner_only = Permissions::from_mode(0o700);
        let directory = tempfile::Builder::new().permissions(owner_only).tempdir_in("/tmp");
        let directory = directory.expect("a new directory");
        chown_to_server(directory.path());
        let [address] = address::free();
        Self { programs, directory, address, process: None }
    }

    /// The server's TCP address. The port changes at each start.
    pub const fn address(&self) -> SocketAddr {
        self.address
    }

    /// The path of the server's Unix socket, which never changes.
    pub fn socket(&self) -> String {
        self.path(".s.PGSQL.5432").display().to_string()
    }

    /// Starts the server after [`Self::stop`], and waits until it answers.
    pub fn start(&mut self) {
        // Retry, in case another process binds the port first.
        for _ in 0..5 {
            let [free] = address::free();
            self.address.set_port(free.port());
            let log = File::create(self.path("log")).expect("a new file");
            let mut command = self.command("postgres");
            command.args(["-D", "data", "-k"]).arg(self.directory.path());
            command.args(["-h", &self.address.ip().to_string()]);
            command.args(["-p", &self.address.port().to_string()]).stderr(log);
            self.process = Some(Program::start(&mut command));
            let _ = std::fs::remove_file(self.socket());
            std::os::unix::fs::symlink(format!(".s.PGSQL.{}", self.address.port()), self.socket())
                .expect("a new link");
            let is_ready = wait::until("PostgreSQL answers", TIMEOUT, || {
                let status =
                    self.process.as_mut()?.child().try_wait().expect("a child of this process");
                status
                    .map(|_| false)
                    .or_else(|| (self.psql("postgres", "").code == Some(0)).then_some(true))
            });
            if is_ready {
                return;
            }
            self.process = None;
        }
        panic!("PostgreSQL failed to start: {:?}", std::fs::read_to_string(self.path("log")));
    }

    /// Shuts the server down immediately, as in a crash.
    pub fn stop(&mut self) {
        if let Some(mut server) = self.process.take() {
            server.signal(Signal::QUIT);
            server.wait(TIMEOUT);
        }
    }

    /// Restarts the server with more lines in `postgresql.conf`.
    pub fn restart_with(&mut self, settings: &str) {
        self.stop();
        self.configure(settings);
        self.start();
    }

    /// Restarts the server on another loopback address.
    pub fn move_to(&mut self, ip: Ipv4Addr) {
        self.address.set_ip(ip.into());
        self.restart_with("");
    }

    /// Makes this standby a primary.
    pub fn promote(&self) {
        assert_eq!(self.sql("SELECT pg_promote(true, 120)"), "t");
    }

    /// Waits until this standby has replayed the primary's current WAL.
    pub fn catch_up(&self, primary: &Self) {
        let end = primary.sql("SELECT pg_current_wal_flush_lsn()");
        self.await_true(&format!("SELECT pg_last_wal_replay_lsn() >= '{end}'"));
    }

    /// Writes a file in the data directory that only the server can read.
    pub fn write(&self, name: &str, content: &str) {
        let path = self.path("data").join(name);
        std::fs::write(&path, content).expect("the data directory");
        std::fs::set_permissions(&path, Permissions::from_mode(0o600)).expect("chmod succeeds");
        chown_to_server(&path);
    }

    /// Runs statements in the database `hsm` as the superuser. Returns the rows as lines.
    #[track_caller]
    pub fn sql(&self, statements: &str) -> String {
        self.psql("hsm", statements).success().trim().to_owned()
    }

    /// Repeats a query until it returns a single `true`.
    #[track_caller]
    pub fn await_true(&self, query: &str) {
        wait::until(query, TIMEOUT, || (self.sql(query) == "t").then_some(()));
    }

    /// Starts a session that runs these statements, and keeps their transaction open until the
    /// result is dropped.
    pub fn hold(&self, statements: &str) -> Program {
        let mut psql = self.command("psql");
        psql.args(["-XAtq", "-d", "hsm"]).stdin(Stdio::piped()).stdout(Stdio::null());
        let mut session = Program::start(&mut psql);
        let input = session.child().stdin.as_mut().expect("a pipe");
        writeln!(input, "BEGIN; {statements};").expect("psql is running");
        session
    }

    fn psql(&self, database: &str, statements: &str) -> CommandOutput {
        run(self.command("psql").args(["-XAtq", "-d", database, "-c", statements]))
    }

    fn configure(&self, settings: &str) {
        let file = File::options().append(true).open(self.path("data/postgresql.conf"));
        file.and_then(|mut file| writeln!(file, "{settings}")).expect("postgresql.conf");
    }

    /// Returns a PostgreSQL command that connects to this server, regardless of the test's
    /// environment.
    fn command(&self, program: &str) -> Command {
        let mut command = Command::new(self.programs.join(program));
        command.current_dir(self.directory.path()).env_clear();
        command
            .env("PGHOST", self.directory.path())
            .envs([("PGPORT", "5432"), ("PGUSER", "postgres")]);
        if geteuid().is_root() {
            command.uid(NOBODY).gid(NOBODY);
        }
        command
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }
}

impl Drop for PostgresServer {
    fn drop(&mut self) {
        self.stop();
    }
}

/// Makes the server's user the owner of a file.
fn chown_to_server(path: &Path) {
    if geteuid().is_root() {
        chown(path, Some(NOBODY), Some(NOBODY)).expect("chown as root succeeds");
    }
}
