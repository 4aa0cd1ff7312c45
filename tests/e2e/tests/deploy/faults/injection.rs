//! Causes and repairs the fault of a cell.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::net::{TcpListener, UdpSocket};
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::net::UnixDatagram;
use std::process::Command;
use std::sync::Arc;

use hsm_e2e::run;
use rustix::fs::OFlags;
use rustix::process::Signal;

use super::relay::{Relay, damaged};
use super::rows::{Cell, Fault, Resource};
use super::world::{self, World, shell};

/// The file or FIFO behind a server's standard output and standard error.
const STREAM: &str = "stream/output";

/// The fault of a cell, and what is needed to undo it.
pub(super) struct Injector {
    cell: Cell,
    resource: Resource,
    relay: Option<Arc<Relay>>,
    /// The read end of [`STREAM`].
    reader: Option<File>,
    /// The connection of a file system that never answers.
    fuse: Option<File>,
    port: Option<(TcpListener, UdpSocket)>,
    stopped: Vec<i32>,
    pub(super) is_active: bool,
}

impl Injector {
    /// Prepares the resource, before any server starts.
    pub(super) fn new(cell: &Cell, resource: &Resource, world: &mut World) -> Self {
        let mut injector = Self {
            cell: cell.clone(),
            resource: resource.clone(),
            relay: None,
            reader: None,
            fuse: None,
            port: None,
            stopped: Vec::new(),
            is_active: false,
        };
        if cell.fault == Fault::Full {
            let disk = injector.disk();
            shell(&format!(
                "cp -a {disk} disk; mount -t tmpfs -o size=8g none {disk}; cp -aT disk {disk}"
            ));
        }
        match resource {
            Resource::Peer([from, to]) => injector.relay = Some(Relay::start(*from, *to)),
            Resource::Stream(_) => {
                shell(&format!("{} {STREAM}", if injector.is_fifo() { "mkfifo" } else { "touch" }));
                injector.reader = Some(open_stream(false));
                world.streams.insert(cell.server.clone(), STREAM.into());
            }
            _ => {}
        }
        injector
    }

    /// Returns the server's output if it must be opened before the fault, as a pipe without a
    /// reader must.
    pub(super) fn output(&self) -> Option<File> {
        self.reader.as_ref().map(|_| File::options().append(true).open(STREAM).unwrap())
    }

    /// Reads what the server has written, unless the fault prevents that. Returns its length.
    pub(super) fn read_stream(&mut self) -> usize {
        let mut text = Vec::new();
        if let Some(reader) = self.reader.as_mut().filter(|_| !self.is_active) {
            let _would_block = reader.read_to_end(&mut text);
        }
        text.iter().filter(|&&byte| byte != 0).count()
    }

    pub(super) fn inject(&mut self, world: &mut World) {
        self.is_active = true;
        let fault = self.cell.fault;
        match (&self.resource, fault) {
            (Resource::Peer(_), _) => self.relay.as_ref().unwrap().set(Some(fault)),
            (Resource::Port(address), _) => {
                let sockets = (TcpListener::bind(address), UdpSocket::bind(address));
                self.port = Some((sockets.0.unwrap(), sockets.1.unwrap()));
            }
            (Resource::Process(name), _) => self.stop_process(&name.clone(), world),
            (Resource::Notify(_), Fault::Missing) => drop(world.managers.remove(&self.cell.server)),
            (Resource::Notify(_), _) => {
                let socket = UnixDatagram::unbound().unwrap();
                socket.set_nonblocking(true).unwrap();
                while socket.send_to(b"-", format!("notify/{}", self.cell.server)).is_ok() {}
            }
            (Resource::Stream(_), Fault::Missing) => self.reader = None,
            (Resource::Stream(_), Fault::Hanging) => fill(open_stream(true)),
            (_, Fault::Full) => {
                let disk = self.disk();
                fs::write(format!("{disk}/filler"), [0; 4096]).unwrap();
                // The servers may write between the two commands.
                shell(&format!(
                    "until mount -o remount,size=$(df -B1 --output=used {disk} | tail -1 | \
                     tr -d ' ') {disk}; do :; done"
                ));
                if self.reader.is_some() {
                    fill(open_stream(true));
                }
            }
            (_, Fault::Hanging) => {
                // Every access waits for an answer to FUSE_INIT, as for an NFS server that is gone.
                let fuse = File::options().read(true).write(true).open("/dev/fuse").unwrap();
                let options = "fd=0,rootmode=40000,user_id=0,group_id=0,allow_other";
                let mut mount = Command::new("mount");
                mount.args(["-icn", "-t", "fuse", "-o", options, "none"]);
                mount.arg(world::absolute(self.disk())).stdin(fuse.try_clone().unwrap());
                assert!(mount.status().unwrap().success());
                self.fuse = Some(fuse);
            }
            (Resource::File(path), _) => {
                shell(&format!("ln {path} original"));
                match fault {
                    Fault::Missing => fs::remove_file(path).unwrap(),
                    Fault::Inaccessible => shell(&format!("chown root {path}")),
                    Fault::Expired => {
                        world::replace(path, &fs::read(format!("expired/{path}")).unwrap());
                    }
                    _ => world::replace(path, damaged(&fs::read(path).unwrap(), Some(fault))),
                }
            }
            (Resource::Directory(path) | Resource::Output(path), _) => shell(&match fault {
                // As in a service's sandbox, the server can't create it.
                Fault::Missing => format!("mv {path} original; chmod u-w $(dirname {path})"),
                Fault::Empty => format!("mkdir original; mv {path}/* original"),
                _ if matches!(self.resource, Resource::Output(_)) => format!("chmod -R u-w {path}"),
                _ => format!("chmod u-rx {path}"),
            }),
            (Resource::Stream(_), fault) => unreachable!("a stream is never {fault}"),
        }
    }

    pub(super) fn repair(&mut self, world: &mut World) {
        self.is_active = false;
        match (&self.resource, self.cell.fault) {
            (Resource::Peer(_), _) => self.relay.as_ref().unwrap().set(None),
            (Resource::Port(_), _) => self.port = None,
            (Resource::Process(name), Fault::Missing) if name != "replica" => {
                world.spawn(name, None);
            }
            (Resource::Process(_), _) => {
                self.stopped.iter().for_each(|&pid| world::signal(pid, Signal::CONT));
            }
            (Resource::Notify(_), Fault::Missing) => world.listen_as_manager(&self.cell.server),
            (Resource::Notify(_), _) => {
                world.reports_ready(&self.cell.server);
            }
            (Resource::Stream(_), Fault::Missing) => self.reader = Some(open_stream(false)),
            (Resource::Stream(_), Fault::Hanging) => {}
            (_, Fault::Full) => shell(&format!("mount -o remount,size=8g {}", self.disk())),
            (_, Fault::Hanging) => {
                run(Command::new("umount").arg("-licn").arg(world::absolute(self.disk())))
                    .success();
                self.fuse = None;
            }
            (Resource::File(path), Fault::Inaccessible) => {
                shell(&format!("chown {} {path}", world::NOBODY));
            }
            // A database must remain the file that its readers have open.
            (Resource::File(path), _) if path.ends_with(".db") => {
                fs::rename("original", path).unwrap();
            }
            (Resource::File(path), _) => shell(&format!("cp -a original copy; mv copy {path}")),
            (Resource::Directory(path) | Resource::Output(path), fault) => shell(&match fault {
                Fault::Missing => format!("chmod u+w $(dirname {path}); mv -T original {path}"),
                Fault::Empty => format!("cp -anT original {path} || true"),
                _ => format!("chmod -R u+rwX {path}"),
            }),
            (Resource::Stream(_), fault) => unreachable!("a stream is never {fault}"),
        }
    }

    fn stop_process(&mut self, name: &str, world: &mut World) {
        let pids = match name {
            "replica" => {
                let pid = fs::read_to_string("run/engine/engine-0.pid").unwrap();
                vec![pid.trim().parse().unwrap()]
            }
            _ => world::processes(&format!("hsm-{name}")),
        };
        match (self.cell.fault, name) {
            (Fault::Hanging, _) => self.stopped = pids,
            // The supervisor would replace it at once.
            (_, "replica") => {
                let supervisor = world.servers["engine"].pid().as_raw_pid();
                world::signal(supervisor, Signal::STOP);
                world::signal(pids[0], Signal::KILL);
                hsm_e2e::wait::eventually("it exits", || !hsm_e2e::wait::is_running(pids[0]));
                self.stopped = vec![supervisor];
            }
            _ => world.stop(name),
        }
        self.stopped.iter().for_each(|&pid| world::signal(pid, Signal::STOP));
    }

    fn is_fifo(&self) -> bool {
        self.cell.fault != Fault::Full
    }

    /// Returns the directory that stands for the resource's file system.
    fn disk(&self) -> &str {
        let path = match &self.resource {
            Resource::File(path) | Resource::Directory(path) | Resource::Output(path) => path,
            _ => STREAM,
        };
        path.split('/').next().unwrap()
    }
}

fn open_stream(write: bool) -> File {
    let flags = OFlags::NONBLOCK.bits().cast_signed();
    File::options().read(!write).append(write).custom_flags(flags).open(STREAM).unwrap()
}

/// Writes zeros until not one more fits.
fn fill(mut file: File) {
    while file.write(&[0; 4096]).is_ok() {}
    while file.write(&[0]).is_ok() {}
}
