//! Redis: one server, or a master with replicas and sentinels.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use super::{SERVICE_MAX, Service, program};
use crate::{ports, wait};

const REPLY_TIMEOUT: Duration = Duration::from_secs(5);
/// The password that the sentinels require.
const SENTINEL_PASSWORD: &str = "of-the-sentinels";

/// One Redis server.
#[derive(Debug)]
pub struct Redis {
    /// The listen address.
    pub address: SocketAddr,
    /// The process.
    pub service: Service,
}

impl Redis {
    /// Starts a server in `directory`, as a replica of `master` if one is given, and waits until it responds.
    pub fn start(directory: &Path, master: Option<SocketAddr>) -> Self {
        Self::start_at(directory, ports::free(), master)
    }

    /// Like [`Self::start`], at a given address, as after a crash.
    pub fn start_at(directory: &Path, address: SocketAddr, master: Option<SocketAddr>) -> Self {
        let name = format!("redis-{}", address.port());
        let mut command = Command::new(program("redis-server"));
        command.args(["--port", &address.port().to_string()]);
        command.args(["--bind", "127.0.0.1", "--save", "", "--appendonly", "no"]);
        // Servers share the directory, so each needs its own file for the snapshot from its master.
        command.args(["--dbfilename", &format!("{name}.rdb")]);
        command
            .args(["--repl-diskless-sync-delay", "0", "--dir"])
            .arg(directory);
        if let Some(master) = master {
            command.args(["--replicaof", "127.0.0.1", &master.port().to_string()]);
        }
        let redis = Self {
            address,
            service: Service::start(&name, directory, &command),
        };
        wait::until(&name, SERVICE_MAX, || match ask(address, &["PING"]) {
            Ok(reply) if reply.starts_with("+PONG") => Ok(()),
            Ok(reply) => Err(reply),
            Err(error) => Err(error.to_string()),
        });
        redis
    }

    /// Runs a command and returns the raw RESP reply.
    #[track_caller]
    pub fn ask(&self, command: &[&str]) -> String {
        ask(self.address, command).unwrap_or_else(|error| panic!("{command:?}: {error}"))
    }
}

/// A master, replicas, and sentinels that watch them.
#[derive(Debug)]
pub struct Sentinels {
    /// The servers. The first is the initial master.
    pub servers: Vec<Redis>,
    /// The sentinels' addresses.
    pub addresses: Vec<SocketAddr>,
    processes: Vec<Service>,
    directory: PathBuf,
}

/// Starts a sentinel with its configuration file, in which it also persists its state.
fn start_sentinel(directory: &Path, address: SocketAddr) -> Service {
    let name = format!("sentinel-{}", address.port());
    let mut command = Command::new(program("redis-sentinel"));
    command.arg(directory.join(format!("{name}.conf")));
    Service::start(&name, directory, &command)
}

impl Sentinels {
    /// Starts a master named `torc`, two replicas and three sentinels, and waits for the sentinels' quorum.
    pub fn start(directory: &Path) -> Self {
        let master = Redis::start(directory, None);
        let at = master.address;
        let mut servers = vec![master];
        servers.extend((0..2).map(|_| Redis::start(directory, Some(at))));
        let addresses: Vec<_> = (0..3).map(|_| ports::free()).collect();
        let port = at.port();
        let processes = addresses
            .iter()
            .map(|address| {
                let name = format!("sentinel-{}", address.port());
                let path = directory.join(format!("{name}.conf"));
                let text = format!(
                    "port {}\nbind 127.0.0.1\ndir {}\nrequirepass {SENTINEL_PASSWORD}\n\
                     sentinel monitor torc 127.0.0.1 {port} 2\nsentinel down-after-milliseconds torc 1000\nsentinel failover-timeout torc 5000\n",
                    address.port(),
                    directory.display()
                );
                fs::write(&path, text)
                    .unwrap_or_else(|error| panic!("write {}: {error}", path.display()));
                start_sentinel(directory, *address)
            })
            .collect();
        let all = Self {
            servers,
            addresses,
            processes,
            directory: directory.to_owned(),
        };
        all.wait_for_quorum();
        all
    }

    /// Returns the `[cache]` settings with which nodes use these sentinels.
    pub fn config(&self) -> String {
        let password = self.directory.join("sentinel-password");
        fs::write(&password, SENTINEL_PASSWORD)
            .unwrap_or_else(|error| panic!("write {}: {error}", password.display()));
        let addresses: Vec<_> = self
            .addresses
            .iter()
            .map(|address| format!("\"{address}\""))
            .collect();
        format!(
            "sentinels = [{}]\nsentinel_password_file = \"{}\"\n",
            addresses.join(", "),
            password.display()
        )
    }

    fn wait_for_quorum(&self) {
        for &address in &self.addresses {
            let command = ["SENTINEL", "CKQUORUM", "torc"];
            wait::until("the sentinels' quorum", SERVICE_MAX, || match ask_sentinel(
                address, &command,
            ) {
                Ok(reply) if reply.contains("3 usable") => Ok(()),
                Ok(reply) => Err(reply),
                Err(error) => Err(error.to_string()),
            });
        }
        wait::until("two replicas", SERVICE_MAX, || {
            let info = self.servers[0].ask(&["INFO", "replication"]);
            let online = info.matches("state=online").count();
            if online == 2 { Ok(()) } else { Err(info) }
        });
    }

    /// Returns the port that most sentinels report as the master's.
    pub fn master_port(&self) -> Option<u16> {
        let command = ["SENTINEL", "GET-MASTER-ADDR-BY-NAME", "torc"];
        let ports: Vec<u16> = self
            .addresses
            .iter()
            .filter_map(|&address| ask_sentinel(address, &command).ok())
            .filter_map(|reply| reply.lines().last()?.trim().parse().ok())
            .collect();
        ports
            .iter()
            .copied()
            .max_by_key(|port| ports.iter().filter(|other| *other == port).count())
    }

    /// Kills every sentinel.
    pub fn kill_sentinels(&mut self) {
        self.processes.iter_mut().for_each(Service::kill);
    }

    /// Restarts the sentinels with their persisted state.
    pub fn restart_sentinels(&mut self) {
        self.processes = self
            .addresses
            .iter()
            .map(|address| start_sentinel(&self.directory, *address))
            .collect();
    }
}

/// Sends one command to a server, and returns the whole reply as text, even if it is an error.
///
/// # Errors
/// If the server does not reply.
pub fn ask(address: SocketAddr, command: &[&str]) -> std::io::Result<String> {
    send(address, &encode(command))
}

/// Like [`ask`], for a sentinel, which requires its password first.
fn ask_sentinel(address: SocketAddr, command: &[&str]) -> std::io::Result<String> {
    let login = encode(&["AUTH", SENTINEL_PASSWORD]);
    let reply = send(address, &[login, encode(command)].concat())?;
    let reply = reply.strip_prefix("+OK\r\n").map(str::to_owned);
    reply.ok_or_else(|| std::io::Error::other("the password was refused"))
}

fn encode(command: &[&str]) -> Vec<u8> {
    let mut bytes = format!("*{}\r\n", command.len()).into_bytes();
    for word in command {
        bytes.extend_from_slice(format!("${}\r\n{word}\r\n", word.len()).as_bytes());
    }
    bytes
}

fn send(address: SocketAddr, bytes: &[u8]) -> std::io::Result<String> {
    let mut stream = TcpStream::connect_timeout(&address, REPLY_TIMEOUT)?;
    stream.set_read_timeout(Some(REPLY_TIMEOUT))?;
    stream.write_all(bytes)?;
    // The server replies to the commands that it has received, and then closes.
    stream.shutdown(Shutdown::Write)?;
    let mut reply = Vec::new();
    stream.read_to_end(&mut reply)?;
    Ok(String::from_utf8_lossy(&reply).into_owned())
}
