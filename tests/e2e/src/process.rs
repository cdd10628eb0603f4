//! Starting processes that never outlive the tests.

use std::ffi::OsString;
use std::io;
use std::path::Path;
use std::process::{Child, Command};
use std::sync::mpsc;
use std::sync::{Mutex, OnceLock, PoisonError};
use std::thread;

use crate::{binary, workload};

/// Decides the ids and the ring of the nodes that a light build starts.
pub(crate) const SEED_VARIABLE: &str = "TORC_TEST_SEED";

/// Returns a command for the tested binary that ignores the caller's settings. Per-user files go to `home`.
pub fn torc(home: &Path) -> Command {
    torc_behind(&[], home)
}

/// Like [`torc`], from another copy of the binary.
pub fn torc_at(program: &Path, home: &Path) -> Command {
    command(&[], program, home)
}

/// Like [`torc`], wrapped in the command `prefix`. The wrapper must exec its argument, as `nsenter` does, so that
/// signals reach the binary.
pub fn torc_behind(prefix: &[String], home: &Path) -> Command {
    command(prefix, binary::torc(), home)
}

pub(crate) fn command(prefix: &[String], program: &Path, home: &Path) -> Command {
    let mut words: Vec<OsString> = prefix.iter().map(OsString::from).collect();
    if supports_pdeathsig() {
        words.extend(["setpriv", "--pdeathsig", "KILL", "--"].map(OsString::from));
    }
    words.push(program.into());
    let mut command = Command::new(&words[0]);
    command.args(&words[1..]);
    for (name, _) in std::env::vars_os() {
        if name.to_string_lossy().starts_with("TORC_") {
            command.env_remove(name);
        }
    }
    command
        .env(SEED_VARIABLE, workload::seed().to_string())
        .env("HOME", home)
        .env_remove("XDG_CONFIG_HOME")
        .env_remove("XDG_DATA_HOME");
    command
}

/// Returns a command whose process the kernel kills when this one exits, if the system supports that.
pub fn bound(program: &Path) -> Command {
    if !supports_pdeathsig() {
        return Command::new(program);
    }
    let mut command = Command::new("setpriv");
    command.args(["--pdeathsig", "KILL", "--"]).arg(program);
    command
}

fn supports_pdeathsig() -> bool {
    static WORKS: OnceLock<bool> = OnceLock::new();
    *WORKS.get_or_init(|| {
        let tried = Command::new("setpriv")
            .args(["--pdeathsig", "KILL", "--", "true"])
            .status();
        tried.is_ok_and(|status| status.success())
    })
}

type SpawnRequest = (Command, mpsc::Sender<io::Result<Child>>);

/// Starts a process from a thread that lives as long as this process: `--pdeathsig` watches the
/// thread that started the child, and the threads of tests end early.
pub fn spawn(command: Command) -> Child {
    static SPAWNER: OnceLock<Mutex<mpsc::Sender<SpawnRequest>>> = OnceLock::new();
    let command_line = format!("{command:?}");
    let spawner = SPAWNER.get_or_init(|| {
        let (sender, receiver) = mpsc::channel::<SpawnRequest>();
        thread::spawn(move || {
            for (mut command, reply) in receiver {
                // The requesting test may have panicked and dropped the receiver.
                let _ = reply.send(command.spawn());
            }
        });
        Mutex::new(sender)
    });
    let (reply, result) = mpsc::channel();
    let sent = spawner
        .lock()
        .unwrap_or_else(PoisonError::into_inner)
        .send((command, reply));
    match (sent, result.recv()) {
        (Ok(()), Ok(Ok(child))) => child,
        (_, Ok(Err(error))) => panic!("start {command_line}: {error}"),
        (_, Err(_)) | (Err(_), _) => panic!("start {command_line}: the spawning thread is gone"),
    }
}
