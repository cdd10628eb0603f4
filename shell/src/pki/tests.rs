//! Tests of CA creation, issuing and certificate validation.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt};

use tempfile::TempDir;

use super::*;

fn mode(path: &Path) -> u32 {
    fs::metadata(path).unwrap().mode() & 0o777
}

#[test]
fn ca_is_created_once_with_private_keys() {
    let dir = TempDir::new().unwrap();
    let pki = dir.path().join("deep/pki");
    let ca = init(&pki).unwrap();
    assert_eq!((mode(&ca.key), mode(&pki)), (0o600, 0o700));
    assert!(matches!(init(&pki), Err(PkiError::Exists { .. })));
    let issued = issue(&pki, "node-1").unwrap();
    assert_eq!(mode(&issued.key), 0o600);
    let before = fs::read(&issued.key).unwrap();
    issue(&pki, "node-1").unwrap();
    assert_eq!(
        fs::read(&issued.key).unwrap(),
        before,
        "an existing key is kept"
    );
}

#[test]
fn node_without_ca_key_loads_issued_cert() {
    let dir = TempDir::new().unwrap();
    let (ca, node) = (dir.path().join("ca"), dir.path().join("node"));
    init(&ca).unwrap();
    fs::create_dir(&node).unwrap();
    assert!(matches!(
        Identity::load(&node, "a.b_C-1"),
        Err(PkiError::NoCa { .. })
    ));
    fs::copy(ca.join(CA_CERTIFICATE), node.join(CA_CERTIFICATE)).unwrap();
    assert!(matches!(
        Identity::load(&node, "a.b_C-1"),
        Err(PkiError::NoCertificate { .. })
    ));
    assert!(matches!(
        issue(&node, "a.b_C-1"),
        Err(PkiError::NoCaKey { .. })
    ));
    issue(&ca, "a.b_C-1").unwrap();
    for file in ["a.b_C-1.pem", "a.b_C-1.key"] {
        fs::copy(ca.join(file), node.join(file)).unwrap();
    }
    let identity = Identity::load(&node, "a.b_C-1").unwrap();
    assert_eq!(node_name(&identity.chain()[0]).as_deref(), Some("a.b_C-1"));
    assert!(identity.expires() > SystemTime::now() + Duration::from_secs(700 * 24 * 3600));
    // With the CA's key present, a node issues its own certificate.
    assert_eq!(Identity::load(&ca, "other").unwrap().name(), "other");
}

#[test]
fn renewed_certificate_has_a_new_serial_number() {
    let dir = TempDir::new().unwrap();
    init(dir.path()).unwrap();
    let [first, renewed] = [(); 2].map(|()| {
        let der = read_certificate(&issue(dir.path(), "a").unwrap().certificate).unwrap();
        let (_, certificate) = x509_parser::parse_x509_certificate(&der).unwrap();
        certificate.raw_serial().to_vec()
    });
    assert_ne!(first, renewed);
}

#[test]
fn load_rejects_invalid_certificates() {
    let dir = TempDir::new().unwrap();
    let (ours, theirs) = (dir.path().join("ours"), dir.path().join("theirs"));
    init(&ours).unwrap();
    init(&theirs).unwrap();
    issue(&ours, "a").unwrap();
    issue(&ours, "b").unwrap();
    issue(&theirs, "a").unwrap();
    let put = |from: &Path, to: &Path| fs::copy(from, to).unwrap();
    fs::remove_file(ours.join(CA_KEY)).unwrap();

    put(&ours.join("b.pem"), &ours.join("c.pem"));
    put(&ours.join("b.key"), &ours.join("c.key"));
    assert!(
        matches!(Identity::load(&ours, "c"), Err(PkiError::OtherName { found, .. }) if found == "b")
    );
    put(&ours.join("a.key"), &ours.join("b.key"));
    assert!(matches!(
        Identity::load(&ours, "b"),
        Err(PkiError::KeyMismatch { .. })
    ));
    put(&theirs.join("a.pem"), &ours.join("a.pem"));
    put(&theirs.join("a.key"), &ours.join("a.key"));
    assert!(matches!(
        Identity::load(&ours, "a"),
        Err(PkiError::OtherCa { .. })
    ));
    fs::write(ours.join("a.pem"), "nonsense").unwrap();
    assert!(matches!(
        Identity::load(&ours, "a"),
        Err(PkiError::Malformed { .. })
    ));
    for name in ["", "a/b", "../a", ".", "a b", "ca"] {
        assert!(Identity::load(&ours, name).is_err(), "{name:?}");
    }
}

#[test]
fn both_cas_are_trusted_during_rotation() {
    let dir = TempDir::new().unwrap();
    let (old, new) = (dir.path().join("old"), dir.path().join("new"));
    let (node, both) = (dir.path().join("node"), dir.path().join("both"));
    fs::create_dir(&node).unwrap();
    for ca in [&old, &new] {
        init(ca).unwrap();
        issue(ca, "a").unwrap();
        let mut pem = fs::read(&both).unwrap_or_default();
        pem.extend(fs::read(ca.join(CA_CERTIFICATE)).unwrap());
        fs::write(&both, pem).unwrap();
    }
    fs::copy(&both, node.join(CA_CERTIFICATE)).unwrap();
    for ca in [&old, &new] {
        for file in ["a.pem", "a.key"] {
            fs::copy(ca.join(file), node.join(file)).unwrap();
        }
        assert!(Identity::load(&node, "a").is_ok(), "{}", ca.display());
    }
}

#[test]
fn expired_ca_is_tolerated_beside_valid_ca() {
    let dir = TempDir::new().unwrap();
    init(dir.path()).unwrap();
    issue(dir.path(), "a").unwrap();
    fs::remove_file(dir.path().join(CA_KEY)).unwrap();
    let mut params = CertificateParams::default();
    params.not_before = rcgen::date_time_ymd(2001, 1, 1);
    params.not_after = rcgen::date_time_ymd(2002, 1, 1);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let key = KeyPair::generate().unwrap();
    let over = params.self_signed(&key).unwrap().pem();
    let path = dir.path().join(CA_CERTIFICATE);
    let present = fs::read_to_string(&path).unwrap();
    fs::write(&path, format!("{over}{present}")).unwrap();
    Identity::load(dir.path(), "a").unwrap();
    fs::write(&path, over).unwrap();
    let error = Identity::load(dir.path(), "a").unwrap_err();
    assert!(matches!(error, PkiError::Expired { .. }), "{error}");
}

#[test]
fn expired_cert_is_renewed_only_with_ca_key() {
    let dir = TempDir::new().unwrap();
    init(dir.path()).unwrap();
    let issued = issue(dir.path(), "a").unwrap();
    let old = |certificate: &Path| {
        let ca = read_certificate(&dir.path().join(CA_CERTIFICATE)).unwrap();
        let issuer = read_key_pair(&dir.path().join("kept")).unwrap();
        let issuer = Issuer::from_ca_cert_der(&ca, issuer).unwrap();
        let mut params = CertificateParams::default();
        params.not_before = rcgen::date_time_ymd(2001, 1, 1);
        params.not_after = rcgen::date_time_ymd(2002, 1, 1);
        params.subject_alt_names = vec![
            SanType::DnsName(PEER_DNS_NAME.try_into().unwrap()),
            SanType::URI(format!("{URI_PREFIX}a").as_str().try_into().unwrap()),
        ];
        let key = read_key_pair(&issued.key).unwrap();
        fs::write(certificate, params.signed_by(&key, &issuer).unwrap().pem()).unwrap();
    };
    fs::copy(dir.path().join(CA_KEY), dir.path().join("kept")).unwrap();
    old(&issued.certificate);
    assert!(Identity::load(dir.path(), "a").unwrap().expires() > SystemTime::now());
    old(&issued.certificate);
    fs::remove_file(dir.path().join(CA_KEY)).unwrap();
    let error = Identity::load(dir.path(), "a").unwrap_err();
    assert!(matches!(error, PkiError::Expired { .. }), "{error}");
}

#[test]
fn concurrent_starts_share_development_ca() {
    let dir = TempDir::new().unwrap();
    let pki = dir.path().join("dev-pki");
    let made: Vec<_> = std::thread::scope(|scope| {
        let start = |_| scope.spawn(|| Identity::development_in(&pki, "node-1").unwrap());
        let threads: Vec<_> = (0..8).map(start).collect();
        threads
            .into_iter()
            .map(|thread| thread.join().unwrap())
            .collect()
    });
    assert!(made.iter().all(|identity| identity.cas == made[0].cas));
    for identity in &made {
        identity
            .check_as_peers_do(Path::new("node-1"), Path::new("ca"))
            .unwrap();
    }
}

#[test]
fn insecure_development_ca_is_refused() {
    let dir = TempDir::new().unwrap();
    let pki = dir.path().join("dev-pki");
    Identity::development_in(&pki, "a").unwrap();
    fs::set_permissions(pki.join(CA_KEY), fs::Permissions::from_mode(0o640)).unwrap();
    assert!(matches!(
        Identity::development_in(&pki, "a"),
        Err(PkiError::Unsafe { .. })
    ));
    fs::set_permissions(pki.join(CA_KEY), fs::Permissions::from_mode(0o600)).unwrap();
    fs::set_permissions(&pki, fs::Permissions::from_mode(0o777)).unwrap();
    assert!(matches!(
        Identity::development_in(&pki, "a"),
        Err(PkiError::Unsafe { .. })
    ));
}
