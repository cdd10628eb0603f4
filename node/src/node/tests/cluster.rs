//! A test's view of a [`World`]. Its calls block like those of real clients, and run the world while they wait.

use std::cell::RefCell;
use std::fmt::Debug;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;

use serde_json::Value;
use torc_e2e::http::{Connection, Request, Response};
use torc_e2e::metrics::series;
use torc_e2e::redis;

use super::world::World;

/// The longest wait, in the world's time.
const WAIT_MAX: Duration = Duration::from_secs(90);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

pub(super) type Client = redis::Client<Stream>;

/// Database 0 is the `linearizable` bucket `atomic`, and database 1 the `lww` bucket `default`.
#[derive(Clone)]
pub(super) struct Cluster(Rc<RefCell<World>>);

impl Cluster {
    pub(super) fn start(size: usize, config: &str) -> Self {
        let cluster = Self(Rc::new(RefCell::new(World::new(config))));
        for _ in 0..size {
            cluster.add();
            cluster.wait_for_members();
        }
        cluster
    }

    /// Starts a node that joins, without waiting for it.
    pub(super) fn add(&self) {
        self.0.borrow_mut().add();
    }

    /// Returns the nodes that have not been killed.
    pub(super) fn live(&self) -> Vec<usize> {
        let nodes = &self.0.borrow().nodes;
        let all = 0..nodes.len();
        all.filter(|&it| nodes[it].process.is_some()).collect()
    }

    pub(super) fn data(&self, node: usize) -> PathBuf {
        self.0.borrow().data(node)
    }

    // ---- time

    pub(super) fn now(&self) -> Duration {
        self.0.borrow().now
    }

    pub(super) fn pass(&self, time: Duration) {
        let end = self.now() + time;
        while self.now() < end {
            self.0.borrow_mut().step();
        }
    }

    #[track_caller]
    pub(super) fn until<T, E: Debug>(&self, what: &str, check: impl FnMut() -> Result<T, E>) -> T {
        self.poll(POLL_INTERVAL, what, check)
    }

    #[track_caller]
    fn poll<T, E: Debug>(
        &self,
        interval: Duration,
        what: &str,
        mut check: impl FnMut() -> Result<T, E>,
    ) -> T {
        let end = self.now() + WAIT_MAX;
        loop {
            match check() {
                Ok(found) => return found,
                Err(seen) => assert!(self.now() < end, "waited for {what}; last seen: {seen:?}"),
            }
            self.pass(interval);
        }
    }

    /// Repeats an operation on a socket, after every step, until it does not block.
    fn block_on<T>(&self, mut operation: impl FnMut() -> io::Result<T>) -> io::Result<T> {
        let one_step = Duration::from_nanos(1);
        self.poll(one_step, "a socket", || match operation() {
            Err(error) if error.kind() == ErrorKind::WouldBlock => Err(error),
            result => Ok(result),
        })
    }

    // ---- faults

    pub(super) fn kill(&self, node: usize) {
        self.0.borrow_mut().nodes[node].process = None;
    }

    pub(super) fn restart(&self, node: usize) {
        self.launch(node);
        self.wait_for_members();
    }

    /// Starts a killed node, without waiting for it.
    pub(super) fn launch(&self, node: usize) {
        self.0.borrow_mut().launch(node, "");
    }

    pub(super) fn restart_without_redis(&self, node: usize) {
        self.0.borrow_mut().nodes[node].serves_redis = false;
        self.restart(node);
    }

    pub(super) fn set_frozen(&self, node: usize, is_frozen: bool) {
        self.0.borrow_mut().nodes[node].is_frozen = is_frozen;
    }

    pub(super) fn cut(&self, one: usize, other: usize) {
        let links = [(one, other), (other, one)];
        self.0.borrow_mut().network.cut.extend(links);
    }

    pub(super) fn cut_off(&self, node: usize) {
        for other in self.live() {
            self.cut(node, other);
        }
    }

    pub(super) fn heal(&self) {
        self.0.borrow_mut().network.cut.clear();
    }

    // ---- clients

    pub(super) fn client(&self, node: usize) -> Client {
        let socket = TcpStream::connect(self.0.borrow().nodes[node].resp).unwrap();
        socket.set_nodelay(true).unwrap();
        socket.set_nonblocking(true).unwrap();
        let cluster = self.clone();
        Client::over(Stream { socket, cluster })
    }

    fn send(&self, address: SocketAddr, request: &Request) -> Response {
        let open = || Connection::open(address, WAIT_MAX);
        let mut connection = self.until("a listener", open);
        let request = request.clone().header("connection", "close");
        connection.send(&request.encode()).unwrap();
        let is_complete = || {
            let is_closed = connection.poll_closed().unwrap();
            is_closed.then_some(()).ok_or(ErrorKind::WouldBlock.into())
        };
        self.block_on(is_complete).unwrap();
        connection.receive(false, WAIT_MAX).unwrap()
    }

    pub(super) fn ask(&self, node: usize, request: &Request) -> Response {
        let address = self.0.borrow().nodes[node].http;
        self.send(address, request)
    }

    pub(super) fn ask_admin(&self, node: usize, request: &Request) -> Response {
        let address = self.0.borrow().nodes[node].admin;
        self.send(address, request)
    }

    /// Creates or updates a bucket, and waits until the live nodes know of that.
    #[track_caller]
    pub(super) fn set_bucket(&self, name: &str, settings: &Value) {
        let target = format!("/buckets/{name}");
        let put = Request::put(&target, settings.to_string());
        let response = self.ask_admin(0, &put.header("content-type", "application/json"));
        assert!(response.status < 300, "{}", response.text());
        let version = |node| self.ring(node)["config_version"].as_u64().unwrap();
        let decided = version(0);
        for node in self.live() {
            self.until("the config", || check(version(node), |it| *it >= decided));
        }
    }

    pub(super) fn ring(&self, node: usize) -> Value {
        self.ask_admin(node, &Request::get("/ring")).json()
    }

    /// Returns the nodes that store a key.
    pub(super) fn replicas(&self, bucket: &str, key: &str) -> Vec<usize> {
        let request = Request::get(&format!("/ring/owners?bucket={bucket}&key={key}"));
        let owners = self.ask_admin(0, &request).json();
        let number = |it: &Value| {
            it["name"]
                .as_str()?
                .strip_prefix("node-")?
                .parse::<usize>()
                .ok()
        };
        let owners = owners["owners"].as_array().unwrap().iter();
        owners.map(|it| number(it).unwrap() - 1).collect()
    }

    pub(super) fn metric(&self, node: usize, name: &str, labels: &[(&str, &str)]) -> Option<f64> {
        let response = self.ask_admin(node, &Request::get("/metrics"));
        series(&response.text(), name, labels)
    }

    #[track_caller]
    pub(super) fn wait_metric(
        &self,
        node: usize,
        name: &str,
        labels: &[(&str, &str)],
        is_met: impl Fn(f64) -> bool,
    ) {
        self.until(name, || {
            check(self.metric(node, name, labels), |it| {
                it.is_some_and(&is_met)
            })
        });
    }

    /// Waits until each live node is ready, has all nodes in a stable ring, and knows which of them are alive.
    #[track_caller]
    pub(super) fn wait_for_members(&self) {
        let (size, live) = (self.0.borrow().nodes.len(), self.live());
        for &node in &live {
            self.until("a ready node", || {
                let response = self.ask(node, &Request::get("/health/ready"));
                check(response, |it| it.status == 200)
            });
            self.until("a stable ring", || {
                check(self.ring(node), |it| {
                    it["changing"] == false && it["members"].as_array().map(Vec::len) == Some(size)
                })
            });
            self.wait_metric(node, "torc_nodes_live", &[], |it| it as usize == live.len());
        }
    }
}

/// Returns the value as a success if it meets the condition, and otherwise as an error.
pub(super) fn check<T>(value: T, is_met: impl FnOnce(&T) -> bool) -> Result<T, T> {
    if is_met(&value) {
        Ok(value)
    } else {
        Err(value)
    }
}

/// A client's connection.
pub(super) struct Stream {
    socket: TcpStream,
    cluster: Cluster,
}

impl Stream {
    /// Ends the client's side, which the node takes for a client that has left.
    pub(super) fn finish_sending(&self) {
        self.socket.shutdown(Shutdown::Write).unwrap();
    }
}

impl Read for Stream {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.cluster.block_on(|| self.socket.read(buffer))
    }
}

impl Write for Stream {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.cluster.block_on(|| self.socket.write(bytes))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
