//! Runs each node in its own network namespace, joined by a bridge, with links that can be cut.
//!
//! A hub namespace holds the bridge. A veth pair connects it to each node's namespace and to the host's. To cut the
//! direction from A to B, A's neighbour table gets a wrong MAC address for B: the kernel keeps sending, and no
//! interface accepts the frames. This silently cuts one direction of one pair, and needs only `ip`. It requires root,
//! which [`available`] checks.

use std::fs::{self, File, OpenOptions, TryLockError};
use std::net::{Ipv4Addr, SocketAddr};
use std::process::Command;
use std::sync::OnceLock;

/// Networks that may be in use at a time on one machine, by all test processes.
const NETWORKS_MAX: u8 = 64;
/// A locally administered MAC address that no interface has.
const UNUSED_MAC: &str = "02:00:00:00:00:01";
const INTERFACE: &str = "eth0";

/// The namespaces of one cluster. They are deleted on drop.
#[derive(Debug)]
pub struct Netns {
    number: u8,
    size: usize,
    /// The lock on this file reserves the number.
    _lock: File,
}

/// Checks that this process can create network namespaces.
///
/// # Errors
/// Describes the missing privilege or tool.
pub fn available() -> Result<(), &'static str> {
    static TRIED: OnceLock<Result<(), String>> = OnceLock::new();
    TRIED
        .get_or_init(|| {
            let name = format!("torc-try-{}", std::process::id());
            ip(&["netns", "add", &name])
                .and_then(|()| {
                    let tried = ip(&["-n", &name, "link", "add", "torc0", "type", "veth", "peer", "name", "torc1"])
                        .and_then(|()| run("nsenter", &[&netns_arg(&name), "--", "true"]));
                    ip(&["netns", "del", &name])?;
                    tried
                })
                .map_err(|error| {
                    format!("network namespaces need root (CAP_SYS_ADMIN, CAP_NET_ADMIN) and the tools ip and nsenter: {error}")
                })
        })
        .as_ref()
        .copied()
        .map_err(String::as_str)
}

impl Netns {
    /// Creates a network for `size` nodes.
    ///
    /// # Errors
    /// The failed command and its error output.
    pub fn lay(size: usize) -> Result<Self, String> {
        let (number, lock) = reserve()?;
        // Deletes namespaces with this number that a killed test process left behind.
        let names: Vec<String> = (0..16).map(|node| name(number, node)).collect();
        for leftover in names.iter().chain([&hub(number)]) {
            if fs::exists(format!("/run/netns/{leftover}")).unwrap_or(false) {
                ip(&["netns", "del", leftover])?;
            }
        }
        let network = Self {
            number,
            size,
            _lock: lock,
        };
        network.build()?;
        Ok(network)
    }

    fn build(&self) -> Result<(), String> {
        let hub = hub(self.number);
        ip(&["netns", "add", &hub])?;
        ip(&["-n", &hub, "link", "add", "br0", "type", "bridge"])?;
        ip(&["-n", &hub, "link", "set", "br0", "up"])?;
        // A veth pair to the host's namespace, through which the tests reach the nodes.
        let host_interface = host_interface(self.number);
        self.attach(
            "here",
            &[
                "link",
                "add",
                &host_interface,
                "type",
                "veth",
                "peer",
                "name",
                "here",
                "netns",
                &hub,
            ],
        )?;
        ip(&[
            "addr",
            "add",
            &format!("{}/24", self.address(253)),
            "dev",
            &host_interface,
        ])?;
        ip(&["link", "set", &host_interface, "up"])?;
        for node in 0..self.size {
            let name = name(self.number, node);
            let port = format!("port{node}");
            ip(&["netns", "add", &name])?;
            self.attach(
                &port,
                &[
                    "-n", &name, "link", "add", INTERFACE, "type", "veth", "peer", "name", &port,
                    "netns", &hub,
                ],
            )?;
            let address = format!("{}/24", self.ip(node));
            ip(&["-n", &name, "addr", "add", &address, "dev", INTERFACE])?;
            ip(&["-n", &name, "link", "set", INTERFACE, "up"])?;
            ip(&["-n", &name, "link", "set", "lo", "up"])?;
        }
        Ok(())
    }

    /// Creates a veth pair whose hub end is named `port`, and attaches that end to the bridge.
    fn attach(&self, port: &str, create_veth: &[&str]) -> Result<(), String> {
        let hub = hub(self.number);
        ip(create_veth)?;
        ip(&["-n", &hub, "link", "set", port, "master", "br0"])?;
        ip(&["-n", &hub, "link", "set", port, "up"])
    }

    /// Returns the command prefix that runs a program in this node's namespace.
    pub fn prefix(&self, node: usize) -> Vec<String> {
        let netns = netns_arg(&name(self.number, node));
        vec!["nsenter".to_owned(), netns, "--".to_owned()]
    }

    /// A port on that node's address.
    pub fn socket(&self, node: usize, port: u16) -> SocketAddr {
        (self.ip(node), port).into()
    }

    fn ip(&self, node: usize) -> Ipv4Addr {
        self.address(node as u8 + 1)
    }

    fn address(&self, host: u8) -> Ipv4Addr {
        Ipv4Addr::new(10, 213, self.number, host)
    }

    /// Cuts the direction from one node to another.
    ///
    /// # Errors
    /// The failed command and its error output.
    pub fn cut(&self, from: usize, to: usize) -> Result<(), String> {
        let (name, to) = (name(self.number, from), self.ip(to).to_string());
        let entry = ["lladdr", UNUSED_MAC, "dev", INTERFACE, "nud", "permanent"];
        ip(&[&["-n", &name, "neigh", "replace", &to][..], &entry].concat())
    }

    /// Undoes [`Self::cut`].
    ///
    /// # Errors
    /// The failed command and its error output.
    pub fn mend(&self, from: usize, to: usize) -> Result<(), String> {
        let (name, to) = (name(self.number, from), self.ip(to).to_string());
        ip(&["-n", &name, "neigh", "del", &to, "dev", INTERFACE])
    }
}

impl Drop for Netns {
    fn drop(&mut self) {
        // Deleting a namespace also deletes its veth pairs.
        let names = (0..self.size).map(|node| name(self.number, node));
        for name in names.chain([hub(self.number)]) {
            if let Err(error) = ip(&["netns", "del", &name]) {
                eprintln!("{error}");
            }
        }
    }
}

fn name(number: u8, node: usize) -> String {
    format!("torc-e2e-{number}-{node}")
}

fn hub(number: u8) -> String {
    format!("torc-e2e-{number}-hub")
}

fn host_interface(number: u8) -> String {
    format!("torc-e2e-{number}")
}

fn netns_arg(name: &str) -> String {
    format!("--net=/run/netns/{name}")
}

fn ip(arguments: &[&str]) -> Result<(), String> {
    run("ip", arguments)
}

fn run(program: &str, arguments: &[&str]) -> Result<(), String> {
    let command_line = || format!("{program} {}", arguments.join(" "));
    let output = Command::new(program)
        .args(arguments)
        .output()
        .map_err(|error| format!("run {}: {error}", command_line()))?;
    if output.status.success() {
        return Ok(());
    }
    let stderr = String::from_utf8_lossy(&output.stderr).trim().to_owned();
    Err(format!("{}: {}: {stderr}", command_line(), output.status))
}

fn reserve() -> Result<(u8, File), String> {
    let directory = std::env::temp_dir().join("torc-e2e-netns");
    fs::create_dir_all(&directory)
        .map_err(|error| format!("create {}: {error}", directory.display()))?;
    for number in 1..=NETWORKS_MAX {
        let path = directory.join(number.to_string());
        let mut options = OpenOptions::new();
        let file = options.create(true).truncate(false).write(true).open(&path);
        let file = file.map_err(|error| format!("open {}: {error}", path.display()))?;
        match file.try_lock() {
            Ok(()) => return Ok((number, file)),
            Err(TryLockError::WouldBlock) => {}
            Err(TryLockError::Error(error)) => {
                return Err(format!("lock {}: {error}", path.display()));
            }
        }
    }
    Err(format!("all {NETWORKS_MAX} test networks are in use"))
}
