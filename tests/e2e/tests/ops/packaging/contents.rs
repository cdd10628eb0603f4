//! Checks of what the tarball and the `.deb` contain.

use std::path::Path;

use torc_e2e::manual::Page;

use super::super::compose::stack::succeed;
use super::super::shell::sh;

/// The pages that the binaries, alert rules, units, clients and scripts of a release have named.
const RELEASED_PATHS: &[&str] = &[
    "docker/README.md",
    "docs/SETUP.md",
    "docs/autoscaler.md",
    "docs/backup.md",
    "docs/disaster-recovery.md",
    "docs/guides/autoscaler.md",
    "docs/guides/disaster-recovery.md",
    "docs/guides/locks.md",
    "docs/guides/regions.md",
    "docs/guides/ring.md",
    "docs/guides/setup.md",
    "docs/guides/side-services.md",
    "docs/locks.md",
    "docs/ring.md",
    "docs/runbook.md",
];

pub(super) fn check_files(prefix: &Path) {
    let sections = succeed(&mut sh(prefix, "readelf -SW bin/torc"));
    assert!(
        sections.contains(".gnu_debuglink") && !sections.contains(".debug_info"),
        "{sections}"
    );
    succeed(&mut sh(
        prefix,
        r#"ls share/man/man1/torc.1.gz share/bash-completion/completions/torc share/zsh/*/_torc
        diff -r "$ROOT/CLOUD/helm" share/doc/torc/CLOUD/helm
        for script in bring-up grow rollout scale; do test -x share/doc/torc/CLOUD/kubernetes/$script.sh; done
        for files in nginx prometheus/rules grafana/dashboards; do
          diff -r --exclude '*.sh' "$ROOT/docker/$files" "share/torc/$files"
        done"#,
    ));
    assert_eq!(succeed(&mut sh(prefix, "find . ! -perm -o=r")), "");
}

pub(super) fn check_manual(manual: &Path) {
    let pages = succeed(&mut sh(manual, "find . -name '*.md'"));
    for path in RELEASED_PATHS {
        assert!(pages.contains(&format!("./{path}\n")), "{path}: {pages}");
    }
    for name in pages.lines() {
        let page = manual.join(name);
        for rest in Page::read(&page).prose().split("](").skip(1) {
            let target = rest.split([')', '#']).next().unwrap_or_default();
            assert!(
                target.contains("://") || page.with_file_name(target).exists(),
                "{name} links to {target}"
            );
        }
    }
}

/// Checks the paths of programs and documentation in the units of a package that was unpacked into `root`.
pub(super) fn check_units(root: &Path, directory: &str) {
    for unit in [
        "torc.service",
        "torc-backup.service",
        "torc-backup.timer",
        "torc-backup-follow.service",
    ] {
        let script =
            format!("grep -oE '[[:alnum:]/]*(bin|share|docs)/[^ ]*[[:alnum:]]' {directory}/{unit}");
        for path in succeed(&mut sh(root, &script)).lines() {
            let relative = path.strip_prefix('/');
            assert!(
                relative.is_some_and(|it| root.join(it).is_file()),
                "{directory}/{unit} cites {path}"
            );
        }
    }
}
