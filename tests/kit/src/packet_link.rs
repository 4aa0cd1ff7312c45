//! A link between two hosts with a rate, a delay and packet loss, for TCP and UDP alike.
//!
//! Not every kernel has netem, so threads of this process carry the packets between TUN devices.

use std::collections::VecDeque;
use std::fs::File;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::io::{self, PipeReader, PipeWriter, Read, Write};
use std::net::Ipv4Addr;
use std::process::Command;
use std::sync::{Arc, Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};

use crate::host::Host;

const MTU: usize = 1500;

/// Makes standard input the TUN device `$1` with the address `$2` and the peer `$3`.
///
/// Perl calls `TUNSETIFF`, which would need unsafe code here. The route selects CUBIC, because
/// the default congestion control differs between machines.
const SETUP_SCRIPT: &str = r#"
perl -e 'ioctl STDIN, 0x400454ca, $request = pack "Z16 s x22", shift, 0x1001 or die $!' "$1"
ip address add "$2" dev "$1"
ip link set "$1" txqueuelen 10000 up
ip route add "$3" dev "$1" congctl cubic
echo 1 >/proc/sys/net/ipv4/tcp_no_metrics_save"#;

/// A point-to-point link, beside the hosts' [`Network`](crate::Network). Dropping this removes it.
#[derive(Debug)]
pub struct PacketLink {
    addresses: [Ipv4Addr; 2],
    shape: Arc<Mutex<LinkShape>>,
    /// The threads exit when this is closed.
    _running: PipeWriter,
}

impl PacketLink {
    /// Connects two hosts.
    ///
    /// # Panics
    ///
    /// If they already have a link, or the kernel has no TUN devices.
    pub fn new([first, second]: [&Host; 2], shape: LinkShape) -> Self {
        let devices = [create_device(first, second), create_device(second, first)].map(Arc::new);
        let shape = Arc::new(Mutex::new(shape));
        let (stop, running) = io::pipe().expect("a pipe");
        for direction in 0..2 {
            let from = Arc::clone(&devices[direction]);
            let to = Arc::clone(&devices[1 - direction]);
            let shape = Arc::clone(&shape);
            let stop = stop.try_clone().expect("a descriptor");
            thread::spawn(move || carry(&from, &to, &shape, &stop));
        }
        let addresses = [address(first, second), address(second, first)];
        Self { addresses, shape, _running: running }
    }

    /// The addresses of the two hosts on this link.
    pub const fn addresses(&self) -> [Ipv4Addr; 2] {
        self.addresses
    }

    /// Changes the shape for the packets that are sent from now on.
    pub fn set_shape(&self, shape: LinkShape) {
        *self.shape.lock().unwrap_or_else(PoisonError::into_inner) = shape;
    }
}

/// The properties of a [`PacketLink`]. Each direction has its own rate, queue and losses.
#[derive(Debug, Clone, Copy)]
pub struct LinkShape {
    /// The rate, including IP headers. It must not be zero.
    pub kbit_per_second: u32,
    /// The round-trip time of the idle link.
    pub round_trip: Duration,
    /// A packet that would wait longer than this for its turn is dropped.
    pub queue: Duration,
    /// The fraction of packets that are lost, from 0 to 1. The sequence of losses is repeatable.
    pub loss: f64,
}

/// Decides when the packets of one direction arrive.
struct Schedule {
    busy_until: Instant,
    packets: u64,
}

impl Schedule {
    /// Returns the arrival time of a packet that is sent `now`, or `None` if it is dropped.
    fn admit(&mut self, shape: LinkShape, length: usize, now: Instant) -> Option<Instant> {
        self.packets += 1;
        let random = BuildHasherDefault::<DefaultHasher>::new().hash_one(self.packets);
        if (random as f64) < shape.loss * u64::MAX as f64 || self.busy_until > now + shape.queue {
            return None;
        }
        let transmission = Duration::from_millis(8 * length as u64) / shape.kbit_per_second;
        self.busy_until = self.busy_until.max(now) + transmission;
        Some(self.busy_until + shape.round_trip / 2)
    }
}

fn carry(mut from: &File, mut to: &File, shape: &Mutex<LinkShape>, stop: &PipeReader) {
    // Otherwise a busy machine would add its own delay. On Linux, this affects only the thread.
    let _ = rustix::process::setpriority_process(None, -10);
    let mut schedule = Schedule { busy_until: Instant::now(), packets: 0 };
    let mut in_flight = VecDeque::<(Instant, Vec<u8>)>::new();
    let mut buffer = [0; MTU];
    loop {
        let now = Instant::now();
        while let Some((_, packet)) = in_flight.pop_front_if(|(arrival, _)| *arrival <= now) {
            let _ = to.write_all(&packet);
        }
        let timeout = in_flight.front().and_then(|next| Timespec::try_from(next.0 - now).ok());
        let mut ready = [PollFd::new(from, PollFlags::IN), PollFd::new(stop, PollFlags::IN)];
        let _ = poll(&mut ready, timeout.as_ref());
        if !ready[1].revents().is_empty() {
            return;
        }
        if !ready[0].revents().is_empty() {
            let Ok(length) = from.read(&mut buffer) else { return };
            let shape = *shape.lock().unwrap_or_else(PoisonError::into_inner);
            if let Some(arrival) = schedule.admit(shape, length, Instant::now()) {
                in_flight.push_back((arrival, buffer[..length].to_vec()));
            }
        }
    }
}

fn create_device(host: &Host, peer: &Host) -> File {
    // A device belongs to the network namespace of the thread that opens it.
    let create = || {
        host.enter_network();
        let device = File::options().read(true).write(true).open("/dev/net/tun");
        let device = device.expect("/dev/net/tun");
        let mut setup = Command::new("sh");
        setup.args(["-ec", SETUP_SCRIPT, "sh", &format!("link{}", peer.number())]);
        setup.args([address(host, peer).to_string(), address(peer, host).to_string()]);
        setup.stdin(device.try_clone().expect("a descriptor"));
        assert!(setup.status().expect("a shell").success(), "{setup:?} failed");
        device
    };
    thread::scope(|scope| scope.spawn(create).join()).expect("a TUN device")
}

const fn address(host: &Host, peer: &Host) -> Ipv4Addr {
    Ipv4Addr::new(10, 78, peer.number(), host.number())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A full packet takes 10 ms.
    const SHAPE: LinkShape = LinkShape {
        kbit_per_second: 1200,
        round_trip: Duration::from_millis(100),
        queue: Duration::from_millis(25),
        loss: 0.0,
    };

    #[test]
    fn a_burst_is_paced_and_delayed_until_the_queue_is_full() {
        let start = Instant::now();
        let mut schedule = Schedule { busy_until: start, packets: 0 };
        let arrivals = [0, 0, 0, 0, 10, 1000].map(|sent| {
            let arrival = schedule.admit(SHAPE, MTU, start + Duration::from_millis(sent))?;
            Some((arrival - start).as_millis())
        });
        assert_eq!(arrivals, [Some(60), Some(70), Some(80), None, Some(90), Some(1060)]);
    }

    #[test]
    fn the_given_fraction_is_lost() {
        let now = Instant::now();
        let mut schedule = Schedule { busy_until: now, packets: 0 };
        let shape = LinkShape { loss: 0.05, ..SHAPE };
        let lost = (0..10_000).filter(|_| schedule.admit(shape, 0, now).is_none()).count();
        assert!((400..600).contains(&lost), "{lost}");
    }
}
