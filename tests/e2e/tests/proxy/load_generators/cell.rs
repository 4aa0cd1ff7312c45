//! The cells of the matrix, and their names.

use std::fmt;

const CLIENTS: [u32; 3] = [200, 1000, 2500];

#[derive(Clone, Copy)]
pub(super) struct Cell {
    pub(super) tool: Tool,
    /// The number of concurrent connections.
    pub(super) clients: u32,
    pub(super) connections: Connections,
    pub(super) key: Key,
    pub(super) disturbance: Disturbance,
}

impl Cell {
    /// Returns a cell with a P-256 key.
    pub(super) fn new(
        tool: Tool,
        clients: u32,
        connections: Connections,
        disturbance: Disturbance,
    ) -> Self {
        Self { tool, clients, connections, key: Key::P256, disturbance }
    }

    /// Whether the first handshakes outlast the tool's timeout with any server. The proxy answers
    /// the first clients meanwhile, so it gets more requests than nginx.
    pub(super) fn is_judged_by_share(&self) -> bool {
        self.tool == Tool::Oha
            && self.clients == 2500
            && matches!((self.key, self.disturbance), (Key::Rsa2048, Disturbance::None))
    }

    /// Returns all cells. Each combination of tool, keep-alive and key is disturbed at one size.
    pub(super) fn all() -> Vec<Self> {
        let mut cells = Vec::new();
        let mut disturbed_sizes = CLIENTS.into_iter().cycle();
        for tool in [Tool::Hey, Tool::Wrk, Tool::Oha, Tool::H2load, Tool::Ab, Tool::K6] {
            for connections in [Connections::KeepAlive, Connections::Close] {
                // h2load always keeps its connections open.
                if tool == Tool::H2load && connections == Connections::Close {
                    continue;
                }
                for key in Key::ALL {
                    let cell = |clients, disturbance| Self {
                        tool,
                        clients,
                        connections,
                        key,
                        disturbance,
                    };
                    cells.extend(CLIENTS.map(|clients| cell(clients, Disturbance::None)));
                    let clients = disturbed_sizes.next().unwrap();
                    cells.push(cell(clients, Disturbance::Flood));
                    cells.push(cell(clients, Disturbance::Pause));
                }
            }
        }
        cells
    }
}

impl fmt::Display for Cell {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let connections = match self.connections {
            Connections::KeepAlive => "keep-alive",
            Connections::Close => "close",
        };
        let disturbance = match self.disturbance {
            Disturbance::None => "steady",
            Disturbance::Flood => "flood",
            Disturbance::Pause => "pause",
        };
        let Self { tool, clients, key, .. } = self;
        write!(f, "{} {clients} {connections} {} {disturbance}", tool.name(), key.name())
    }
}

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Tool {
    Ab,
    H2load,
    Hey,
    K6,
    Oha,
    Wrk,
}

impl Tool {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Ab => "ab",
            Self::H2load => "h2load",
            Self::Hey => "hey",
            Self::K6 => "k6",
            Self::Oha => "oha",
            Self::Wrk => "wrk",
        }
    }
}

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Connections {
    KeepAlive,
    /// Each request has a new connection.
    Close,
}

#[derive(Clone, Copy)]
pub(super) enum Key {
    P256,
    Rsa2048,
}

impl Key {
    pub(super) const ALL: [Self; 2] = [Self::P256, Self::Rsa2048];

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::P256 => "p256",
            Self::Rsa2048 => "rsa",
        }
    }
}

#[derive(Clone, Copy)]
pub(super) enum Disturbance {
    None,
    /// Other clients compete with the first seconds of the load, and then all leave at once.
    Flood,
    /// All processes of the server are stopped during the load.
    Pause,
}
