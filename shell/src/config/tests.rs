use proptest::prelude::*;

use super::*;

fn variables(pairs: &[(&str, &str)]) -> Vec<(String, Option<String>)> {
    pairs
        .iter()
        .map(|(name, value)| ((*name).to_owned(), Some((*value).to_owned())))
        .collect()
}

fn refused(text: &str) -> String {
    match parse_config(text) {
        Err(error) => error.to_string(),
        Ok(settings) => panic!("accepted {text:?}: {settings:?}"),
    }
}

#[test]
fn documented_defaults_equal_empty_config() {
    let from_text = parse_config(&default_config()).expect("the defaults are valid");
    assert_eq!(from_text, parse_config("").expect("an empty file is valid"));
    assert_eq!(from_text.name, "node-1");
    assert_eq!(from_text.limits.value_bytes, 1 << 20);
    assert_eq!(from_text.start, Start::Resume);
    assert_eq!(from_text.durability, Durability::Fsync);
    assert_eq!(from_text.advertise_peer, "127.0.0.1:7081");
}

#[test]
fn words_may_have_any_letter_case() {
    let mixed = "durability = \"OS\"\nshards = \"Auto\"\ntop = \"FALSE\"";
    assert_eq!(
        parse_config(mixed).expect("valid"),
        parse_config(&mixed.to_lowercase()).expect("valid")
    );
}

#[test]
fn risky_settings_are_named() {
    let risks = |text: &str| parse_config(text).expect("valid").risks().join("\n");
    assert_eq!(risks(""), "");
    assert!(risks("legacy_api = true").contains("any web page"));
    let origins = "legacy_api = true\n[cors]\norigins = [\"https://app.example\"]";
    assert_eq!(risks(origins), "");
    assert!(risks("resp_buckets = \"a,b,a\"").contains("databases 0 and 2 share"));
    let buffer = "memory = \"512MiB\"\n[storage]\nwrite_buffer = \"256MiB\"";
    assert!(risks(buffer).ends_with("set `storage.reserve` to 4GiB"));
    assert_eq!(risks(&format!("{buffer}\nreserve = \"4GiB\"")), "");
}

#[test]
fn every_commented_example_is_accepted_too() {
    let text: String = default_config()
        .lines()
        .map(|line| match line.strip_prefix("# ") {
            // `redis` and `sentinels` are mutually exclusive.
            Some(rest) if rest.starts_with("redis =") => String::new(),
            Some(rest) if rest.split(' ').nth(1) == Some("=") => format!("{rest}\n"),
            _ => format!("{line}\n"),
        })
        .collect();
    let settings = parse_config(&text).expect("valid");
    assert_eq!(settings.pki, Some(PathBuf::from("pki")));
    let sentinels = settings.cache.map(|cache| cache.place);
    assert!(matches!(sentinels, Some(CachePlace::Sentinels { .. })));
    assert_eq!(
        settings.queue.map(|queue| queue.vhost),
        Some("torc".to_owned())
    );
    assert_eq!(
        settings.start,
        Start::Join(vec!["127.0.0.1:7081".to_owned()])
    );
}

#[test]
fn each_source_overrides_the_one_before() {
    let mut layers = Layers::new();
    layers
        .file("name = \"file\"\nzone = \"file\"\nweight = 7\n[limits]\nvalue_bytes = \"2MiB\"")
        .expect("file");
    layers
        .environment(variables(&[
            ("TORC_ZONE", "env"),
            ("TORC_WEIGHT", "8"),
            ("PATH", "/bin"),
        ]))
        .expect("environment");
    layers
        .flags([("weight", "9".to_owned(), "--weight".to_owned())])
        .expect("flags");
    let settings = layers.settings().expect("valid");
    assert_eq!(settings.name, "file");
    assert_eq!(settings.zone, "env");
    assert_eq!(settings.weight, 9);
    assert_eq!(settings.limits.value_bytes, 2 << 20);
}

#[test]
fn flags_and_variables_accept_the_syntax_of_the_file() {
    let set = |key, value: &str| {
        let mut layers = Layers::new();
        layers.flags([(key, value.to_owned(), "--set".to_owned())])?;
        layers.settings()
    };
    for (key, plain, literal) in [
        ("join", "a:1", r#"["a:1"]"#),
        ("join", "[::1]:1,b:2", r#"["[::1]:1", 'b:2']"#),
        ("resp_buckets", "a,b", r#"["a", "b"]"#),
        ("cors.origins", "https://a", r#"["https://a"]"#),
        ("deadline", "250ms", r#""250ms""#),
    ] {
        let expected = Ok(set(key, plain).expect(plain));
        assert_eq!(set(key, literal), expected);
        let name = format!("TORC_{}", key.replace('.', "_").to_uppercase());
        let mut layers = Layers::new();
        layers
            .environment(variables(&[(&name, literal)]))
            .expect("known");
        assert_eq!(layers.settings(), expected);
    }
    for invalid in ["[]", "[1]", r#"["nowhere"]"#, r#"["a:1""#, r#"["a:1"] x"#] {
        let error = set("join", invalid).expect_err(invalid);
        assert!(matches!(error, SettingsError::BadValue { .. }), "{error}");
    }
}

#[test]
fn bootstrap_and_join_are_exclusive() {
    let both = refused("bootstrap = true\njoin = [\"a:1\"]");
    assert!(both.contains("mutually exclusive"), "{both}");
    let mut layers = Layers::new();
    layers.file("bootstrap = true").expect("file");
    layers
        .flags([("join", "a:1, b:2".to_owned(), "--join".to_owned())])
        .expect("flag");
    let start = layers
        .settings()
        .expect("the flag replaces the file's choice")
        .start;
    assert_eq!(start, Start::Join(vec!["a:1".to_owned(), "b:2".to_owned()]));
}

#[test]
fn single_node_is_validated_as_a_new_cluster() {
    let start = |text: &str| {
        let mut layers = Layers::new();
        layers.file(text).expect("file");
        layers.single_node();
        layers.settings().map(|settings| settings.start)
    };
    assert_eq!(start(""), Ok(Start::SingleNode));
    assert_eq!(start("bootstrap = true"), Ok(Start::SingleNode));
    assert_eq!(
        start("join = [\"a:1\"]"),
        Err(SettingsError::SingleNodeAndJoin)
    );
    // A node that resumes may find tokens in its cluster, but a new cluster has none.
    let exposed = "admin = \"10.1.2.3:9081\"\n[tls]\ncert = \"c\"\nkey = \"k\"";
    assert!(parse_config(exposed).is_ok());
    assert!(matches!(
        start(exposed),
        Err(SettingsError::Unprotected { .. })
    ));
}

#[test]
fn replace_requires_join_address() {
    let alone = refused("replace = \"node-3\"");
    assert!(alone.contains("add --join"), "{alone}");
    let settings = parse_config("join = [\"a:1\"]\nreplace = \"node-3\"").expect("both");
    assert_eq!(settings.replace.as_deref(), Some("node-3"));
}

#[test]
fn obsolete_key_warns_in_every_source() {
    let mut layers = Layers::new();
    layers
        .file("name = \"n\"\nring_changes_preview = \"whatever\"")
        .expect("file");
    layers
        .environment(variables(&[("TORC_RING_CHANGES_PREVIEW", "true")]))
        .expect("environment");
    layers
        .flags([(
            "ring_changes_preview",
            "true".to_owned(),
            "--set".to_owned(),
        )])
        .expect("flag");
    let warnings = layers.warnings();
    assert_eq!(warnings.len(), 3, "{warnings:?}");
    let places = ["line 2", "environment variable TORC_RING", "flag --set"];
    for (warning, place) in warnings.iter().zip(places) {
        assert!(warning.contains(place), "{warning}");
        assert!(warning.contains("always enabled"), "{warning}");
    }
    assert_eq!(layers.settings().expect("valid").name, "n");
}

#[test]
fn unknown_key_error_suggests_nearest() {
    for (text, expected) in [
        (
            "nmae = \"x\"",
            "line 1: unknown key `nmae`; did you mean `name`?",
        ),
        (
            "\n\n[limits]\nvalue_byte = 1",
            "line 4: unknown key `limits.value_byte`; did you mean `limits.value_bytes`?",
        ),
        ("[limit]\nvalue_bytes = 1", "line 1: unknown key `limit`"),
        (
            "[hints.age]\nx = 1",
            "hints.age = a section is not a duration",
        ),
        (
            "zebra_crossing = 1",
            "`torc config default` prints all keys",
        ),
        ("name.first = \"x\"", "name = a section is not a name"),
    ] {
        let message = refused(text);
        assert!(message.contains(expected), "{text:?}: {message}");
    }
    let error = Layers::new().environment(variables(&[("TORC_LIMITS_VALUE_BITES", "1MiB")]));
    let message = error.expect_err("unknown").to_string();
    assert!(
        message.contains("did you mean `limits.value_bytes`?"),
        "{message}"
    );
    let error = Layers::new().flags([("nam", String::new(), "--set".to_owned())]);
    assert!(
        error
            .expect_err("unknown")
            .to_string()
            .contains("flag --set: unknown key `nam`")
    );
}

#[test]
fn foreign_variables_are_ignored() {
    let foreign = variables(&[
        ("TORC_SERVICE_HOST", "10.0.0.1"),
        ("TORC_PORT", "tcp://10.0.0.1:80"),
        ("TORC_PORT_80_TCP_ADDR", "10.0.0.1"),
        ("TORC_CACHE_DIR", "/x"),
        ("TORC_NODE_URL", "http://x"),
    ]);
    Layers::new()
        .environment(foreign)
        .expect("none of them is a setting");
    let broken = vec![("TORC_NAME".to_owned(), None)];
    let message = Layers::new()
        .environment(broken)
        .expect_err("not UTF-8")
        .to_string();
    assert!(message.contains("TORC_NAME"), "{message}");
}

#[test]
fn bad_value_error_has_key_origin_and_range() {
    for (text, expected) in [
        (
            "weight = 0",
            "line 1: weight = 0 is not an integer from 1 to 10000",
        ),
        ("weight = \"many\"", "weight = \"many\" is not an integer"),
        ("weight = 1.5", "weight = 1.5 is not an integer"),
        ("otlp.sample = 1.5", "1.5 is not a number from 0 to 1"),
        ("otlp.sample = nan", "is not a number from 0 to 1"),
        (
            "otlp.endpoint = \"collector:4318\"",
            "is not an http:// or https:// URL",
        ),
        (
            "otlp.endpoint = \"http://collector:99999\"",
            "is not an http:// or https:// URL",
        ),
        ("weight = -1", "weight = -1 is not"),
        ("name = \"a b\"", "name = \"a b\" is not a name"),
        ("name = 3", "name = 3 is not a name"),
        ("http = \"localhost:80\"", "is not an IP:PORT address"),
        ("http = \"127.0.0.1:0\"", "a nonzero port"),
        (
            "deadline = 2",
            "deadline = 2 is not a duration from 1ms to 10m",
        ),
        ("deadline = \"2\"", "deadline = \"2\" is not a duration"),
        ("deadline = \"11m\"", "deadline = \"11m\" is not a duration"),
        (
            "deadline = \"90s\"",
            "deadline = 90s must not exceed deadline_max = 1m",
        ),
        ("[limits]\nvalue_bytes = 1048576", "with a unit"),
        (
            "[limits]\nvalue_bytes = \"65MiB\"",
            "is not a size from 1B to 64MiB",
        ),
        ("shards = 3", "\"auto\" or a power of two from 1 to 32"),
        ("shards = 64", "\"auto\" or a power of two from 1 to 32"),
        (
            "durability = \"never\"",
            "is not one of fsync, interval, os",
        ),
        ("insecure = \"yes\"", "is not true or false"),
        ("join = []", "a list of 1-100 HOST:PORT addresses"),
        ("join = [1]", "a list of 1-100 HOST:PORT addresses"),
        (
            "join = [\"nowhere\"]",
            "a list of 1-100 HOST:PORT addresses",
        ),
        (
            "admin = \"127.0.0.1:8081\"",
            "http and admin are both 127.0.0.1:8081",
        ),
        ("name = ", "line 1: invalid TOML"),
        ("name = \"a\"\nname = \"b\"", "invalid TOML"),
    ] {
        let message = refused(text);
        assert!(message.contains(expected), "{text:?}: {message}");
        assert!(!message.contains('\n'), "one line: {message}");
    }
    assert!(
        refused(&" ".repeat(FILE_BYTES_MAX + 1)).contains("the limit for a configuration file is")
    );
}

#[test]
fn non_loopback_listener_needs_opt_in() {
    let message = refused("http = \"10.1.2.3:8081\"");
    assert!(
        message.contains("authentication is disabled") && message.contains("--insecure"),
        "{message}"
    );
    let message = refused("peer = \"10.1.2.3:7081\"\ninsecure = true");
    assert!(message.contains("torc pki init"), "{message}");
    let message = refused("http = \"0.0.0.0:8081\"\ninsecure = true");
    assert!(message.contains("advertise_http"), "{message}");
    let open = "http = \"0.0.0.0:8081\"\npeer = \"[::]:7081\"\ninsecure = true\npki = \"/etc/torc/pki\"\n\
                advertise_http = \"node-1:8081\"\nadvertise_peer = \"[2001:db8::1]:7081\"";
    let settings = parse_config(open).expect("valid");
    assert_eq!(settings.advertise_peer, "[2001:db8::1]:7081");
}

#[test]
fn floor_margin_outlasts_writes_in_flight() {
    let settings = parse_config("").expect("the defaults");
    assert_eq!(settings.floor_margin(), Duration::from_secs(60 + 2 * 60));
    let queue = "deadline_max = \"5s\"\n[clock]\ndrift_max = \"2s\"\n[queue]\nbrokers = [\"127.0.0.1:5672\"]\n\
                 lifetime = \"1h\"";
    let settings = parse_config(queue).expect("a queue");
    assert_eq!(settings.floor_margin(), Duration::from_secs(3_609));
    let never = parse_config("[floor]\ninterval = \"0s\"").expect("never");
    assert_eq!(never.floor_interval, Duration::ZERO);
}

#[test]
fn durability_takes_its_interval() {
    let settings =
        parse_config("durability = \"interval\"\ndurability_interval = \"20ms\"").expect("valid");
    assert_eq!(
        settings.durability,
        Durability::Interval(Duration::from_millis(20))
    );
}

fn leaves() -> Vec<String> {
    let mut section = String::new();
    let mut names = Vec::new();
    for line in default_config().lines() {
        let line = line.strip_prefix("# ").unwrap_or(line);
        if let Some(name) = line
            .strip_prefix('[')
            .and_then(|rest| rest.strip_suffix(']'))
        {
            section = format!("{name}.");
        } else if let Some((name, _)) = line.split_once(" = ")
            && !name.contains(' ')
        {
            names.push(format!("{section}{name}"));
        }
    }
    names
}

proptest! {
    #[test]
    fn no_text_makes_the_parser_panic(text in "\\PC{0,200}") {
        let _ = parse_config(&text);
    }

    #[test]
    fn no_assignment_makes_the_parser_panic(
        key in proptest::sample::select(leaves()),
        value in "[0-9a-zA-Z\"\\[\\]{}.:, _-]{0,30}",
    ) {
        if let Err(error) = parse_config(&format!("{key} = {value}")) {
            prop_assert!(!error.to_string().contains('\n'));
        }
        let mut layers = Layers::new();
        layers.flags([(key.as_str(), value, "--set".to_owned())]).expect("a known key");
        if let Err(error) = layers.settings() {
            prop_assert!(!error.to_string().contains('\n'));
        }
    }

    #[test]
    fn one_letter_typo_gets_a_suggestion(
        key in proptest::sample::select(leaves()),
        at in any::<prop::sample::Index>(),
        letter in "[a-z]",
    ) {
        let mut slip = key.clone();
        slip.insert_str(at.index(key.len()), &letter);
        prop_assume!(!leaves().contains(&slip));
        let error = parse_config(&format!("{slip} = 1")).expect_err("unknown");
        let named = matches!(error, SettingsError::UnknownKey { nearest: Some(_), .. });
        // A typo in the section part of a dotted key makes the section itself unknown.
        prop_assert!(named || slip.contains('.'), "{error}");
    }
}

#[test]
fn a_cache_is_one_server_or_sentinels() {
    let both = "[cache]\nredis = \"127.0.0.1:1\"\nsentinels = [\"127.0.0.1:2\"]";
    assert_eq!(parse_config(both), Err(SettingsError::ServerAndSentinels));
    let cache = |text| parse_config(text).expect("valid").cache;
    assert_eq!(cache(""), None);
    let one = cache("[cache]\nredis = \"127.0.0.1:1\"\nbuckets = [\"a\", \"b\"]").expect("one");
    assert_eq!(one.place, CachePlace::Server("127.0.0.1:1".to_owned()));
    assert_eq!(one.buckets, ["a", "b"]);
    let bad = "[cache]\nredis = \"127.0.0.1:1\"\nbuckets = [\"No Bucket\"]";
    assert!(matches!(
        parse_config(bad),
        Err(SettingsError::BadValue {
            key: "cache.buckets",
            ..
        })
    ));
}

#[test]
fn rabbitmqs_default_password_is_for_loopback_only() {
    let brokers = |text: &str| parse_config(&format!("[queue]\nbrokers = [{text}]"));
    for near in ["\"127.0.0.1:1\"", "\"localhost:1\"", "\"[::1]:1\""] {
        assert!(brokers(near).expect("valid").queue.is_some(), "{near}");
    }
    let far = "\"127.0.0.1:1\", \"10.0.0.1:5672\"";
    let broker = "10.0.0.1:5672".to_owned();
    assert_eq!(brokers(far), Err(SettingsError::DefaultPassword { broker }));
    let with = "[queue]\nbrokers = [\"10.0.0.1:5672\"]\npassword_file = \"/p\"";
    assert!(parse_config(with).is_ok());
}

#[test]
fn resp_listener_follows_the_rules_of_http() {
    let default = parse_config("").expect("valid");
    assert_eq!(
        (default.resp, default.resp_buckets),
        (None, vec!["default".to_owned()])
    );
    let error = |text: &str| parse_config(text).expect_err(text).to_string();
    assert!(error("resp = \"0.0.0.0:6379\"").contains("resp = 0.0.0.0:6379 is reachable"));
    assert!(error("resp = \"127.0.0.1:9081\"").contains("resp"));
    assert!(error("resp_buckets = []").contains("bucket names"));
    let open = parse_config("resp = \"0.0.0.0:6379\"\nresp_buckets = \"a,b\"\ninsecure = true");
    assert_eq!(open.expect("valid").resp_buckets, ["a", "b"]);
}
