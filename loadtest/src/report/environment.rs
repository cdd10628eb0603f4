//! When, with which version and on which machine a benchmark ran.

use std::fmt;
use std::time::SystemTime;

use serde::Serialize;

/// The circumstances of a benchmark, which every report states.
#[derive(Clone, Debug, Serialize)]
pub struct Environment {
    /// Start of the run, in RFC 3339 format and UTC.
    pub date: String,
    /// Version of `torc bench`.
    pub version: String,
    /// The machine that generated the load.
    pub machine: Machine,
}

/// A machine. The CPU model and the memory are known only on Linux.
#[derive(Clone, Debug, Serialize)]
pub struct Machine {
    /// Operating system.
    pub os: &'static str,
    /// CPU architecture.
    pub arch: &'static str,
    /// CPU model.
    pub cpu: Option<String>,
    /// Cores available to this process.
    pub cores: usize,
    /// Installed memory.
    pub memory_bytes: Option<u64>,
}

impl Environment {
    /// Describes this machine at the current time.
    #[must_use]
    pub fn capture(version: &str) -> Self {
        let memory_kib = proc_field("/proc/meminfo", "MemTotal")
            .and_then(|total| total.strip_suffix(" kB")?.parse::<u64>().ok());
        Self {
            date: humantime::format_rfc3339_seconds(SystemTime::now()).to_string(),
            version: version.to_owned(),
            machine: Machine {
                os: std::env::consts::OS,
                arch: std::env::consts::ARCH,
                cpu: proc_field("/proc/cpuinfo", "model name"),
                cores: std::thread::available_parallelism().map_or(1, usize::from),
                memory_bytes: memory_kib.map(|kib| kib << 10),
            },
        }
    }
}

fn proc_field(path: &str, name: &str) -> Option<String> {
    let text = std::fs::read_to_string(path).ok()?;
    let mut fields = text.lines().filter_map(|line| line.split_once(':'));
    let (_, value) = fields.find(|(key, _)| key.trim() == name)?;
    Some(value.trim().to_owned())
}

impl fmt::Display for Environment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (date, version, machine) = (&self.date, &self.version, &self.machine);
        write!(
            f,
            "Run at {date} with torc bench {version} on {} {}, {} cores",
            machine.os, machine.arch, machine.cores
        )?;
        if let Some(cpu) = &machine.cpu {
            write!(f, " ({cpu})")?;
        }
        if let Some(bytes) = machine.memory_bytes {
            write!(f, ", {:.1} GiB RAM", bytes as f64 / f64::from(1 << 30))?;
        }
        f.write_str(".")
    }
}
