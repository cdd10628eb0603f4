//! Machines unlike the one that runs the tests: other operating systems, and CPUs with fewer features.

use std::fs;

use super::compose::stack::succeed;
use super::shell::{fail, sh, write_executable};

#[test]
fn other_systems_are_told_at_once_to_use_docker() {
    let directory = tempfile::tempdir().expect("a directory");
    let path = directory.path();
    fs::create_dir(path.join("bin")).expect("create the directory");
    write_executable(&path.join("bin/uname"), "#!/bin/sh\necho Darwin\n");
    for (system, variables) in [
        ("macOS", r#"PATH="$PWD/bin:$PATH""#),
        ("Windows", "OS=Windows_NT"),
    ] {
        let make = |target| sh(path, &format!(r#"{variables} make -n -C "$ROOT" {target}"#));
        for target in ["demo", "test", "install"] {
            let error = fail(&mut make(target));
            assert!(
                error.contains(system) && error.contains("With Docker, `make up`"),
                "{error}"
            );
        }
        assert!(succeed(&mut make("up")).contains("docker/up.sh"));
    }
}

#[cfg(target_arch = "x86_64")]
mod cpus {
    use std::process::Command;

    use torc_e2e::cluster::{Cluster, Formation, Options};
    use torc_e2e::{binary, lacks};

    use super::write_executable;

    const QEMU: &str = "qemu-x86_64";
    /// Proxmox's default, `x86-64-v2-AES`. It lacks PCLMULQDQ.
    const PROXMOX: &str = "qemu64,+aes,+popcnt,+pni,+sse4.1,+sse4.2,+ssse3";

    #[test]
    fn a_node_moves_between_this_cpu_and_the_default_of_proxmox() {
        if lacks(&[QEMU]) {
            return;
        }
        let mut cluster = Cluster::start(1, Options::with_config("partition_bits = 5\n"));
        let emulated = cluster.folder().join("emulated");
        let torc = binary::torc().display();
        write_executable(
            &emulated,
            &format!("#!/bin/sh\nexec {QEMU} -cpu {PROXMOX} '{torc}' \"$@\"\n"),
        );
        let node = &mut cluster.nodes[0];
        // RocksDB uses PCLMULQDQ only for the checksums of long records.
        let value = vec![7; 10_000];
        node.put("/kv/default/native", value.clone());
        node.kill();
        node.binary = Some(emulated);
        node.start(&Formation::Known);
        assert_eq!(node.get("/kv/default/native"), Some(value.clone()));
        node.put("/kv/default/emulated", value.clone());
        node.kill();
        node.binary = None;
        node.start(&Formation::Known);
        assert_eq!(node.get("/kv/default/emulated"), Some(value));
    }

    #[test]
    fn an_older_cpu_gets_the_missing_features_and_the_remedy() {
        if lacks(&[QEMU]) {
            return;
        }
        let mut command = Command::new(QEMU);
        command.args(["-cpu", "kvm64"]).arg(binary::torc());
        let output = command.arg("--version").output().expect("run qemu");
        let error = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(1), "{error}");
        assert!(
            error.contains(" sse4.2 popcnt\n") && error.contains("choose a CPU type"),
            "{error}"
        );
    }
}
