//! `make dist`, and its `.deb` in an empty Debian 12.

use super::compose::stack::{has_engine, succeed};
use super::shell::{fail, root, sh};

#[test]
fn a_file_that_is_not_torc_is_not_packaged() {
    let directory = tempfile::tempdir().expect("a directory");
    if torc_e2e::lacks(&["dpkg-shlibdeps"]) {
        return;
    }
    for (file, message) in [
        ("missing", "not an executable"),
        ("/bin/true", "not a torc binary"),
    ] {
        let error = fail(&mut sh(
            directory.path(),
            &format!("\"$ROOT/packaging/dist.sh\" {file} out"),
        ));
        assert!(error.contains(message), "{error}");
        assert!(!directory.path().join("out").exists());
    }
}

mod heavy {
    use super::{has_engine, root, sh, succeed};

    #[test]
    fn the_packages_install_and_run_the_demo() {
        if torc_e2e::lacks(&["dpkg-shlibdeps"]) {
            return;
        }
        let directory = tempfile::tempdir().expect("a directory");
        let dist = directory.path();
        succeed(
            sh(&root(), "umask 077; GZIP_LEVEL=1 make dist")
                .env("TORC_BIN", torc_e2e::binary::torc())
                .env("DIST_DIR", dist),
        );
        let checked = succeed(&mut sh(dist, "sha256sum --check SHA256SUMS"));
        assert_eq!(checked.lines().count(), 3, "{checked}");
        let sections = succeed(&mut sh(
            dist,
            "tar -xf *.tar.gz --strip-components 1; bin/torc --version; readelf -SW bin/torc",
        ));
        assert!(
            sections.contains(".gnu_debuglink") && !sections.contains(".debug_info"),
            "{sections}"
        );
        if has_engine() {
            succeed(&mut sh(
                dist,
                r#""$ROOT/docker/offline/images.sh" build debian
                cp "$ROOT/packaging/test-deb.sh" .
                image=$(sed -n 's/^ARG DEBIAN_IMAGE=//p' "$ROOT/docker/Dockerfile")
                docker run --rm --init --network none --volume "$PWD:/dist:ro" "$image" timeout 600 /dist/test-deb.sh"#,
            ));
        }
    }
}
