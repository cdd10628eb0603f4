use super::*;

fn parse(line: &'static str) -> Arc<Op> {
    let args: Vec<Bytes> = line.split(' ').map(Bytes::from).collect();
    Command::find(&args[0])
        .unwrap()
        .parse(&args[1..])
        .unwrap()
        .into()
}

#[test]
fn commands_keep_their_meaning() {
    let lines = "get k,exists k,ttl k,pttl k,set k v,set k v nx ex 7,setex k 7 v,append k v,decrby k 7,incr k,\
        incrbyfloat k 1.5,unlink k l,persist k,expire k 7,lpush k a b,bzpopmin k 0";
    let mut ops: Vec<_> = lines.split(',').map(parse).collect();
    let script = Arc::new(Script::compile(b"return 1").unwrap());
    let call = Eval::new(Arc::clone(&script), (&["k".into()], &["a".into()]), false);
    ops.push(Op::Eval(call).into());
    let encoded = Request::default().encode(&ops).unwrap();
    let (_, decoded) = Request::decode(&encoded, |_, _| Some(Arc::clone(&script))).unwrap();
    assert_eq!(format!("{decoded:?}"), format!("{ops:?}"));
    assert!(Request::decode(&encoded, |_, _| None).is_none());
}

#[test]
fn no_option_is_dropped() {
    for line in
        "setnx k v,set k v get,set k v xx,set k v keepttl,expire k 7 gt,expire k 0,expiretime k"
            .split(',')
    {
        assert!(
            Request::default().encode(&[parse(line)]).is_none(),
            "{line}"
        );
    }
}

/// These bytes are frozen: nodes of 0.5.0 send and expect them.
#[test]
fn released_scripts_and_replies_are_unchanged() {
    let script = Arc::new(Script::compile(b"return 1").unwrap());
    let call = Eval::new(script, (&["k".into()], &["a".into()]), true);
    let request = Request {
        secret_hash: Some([b'h'; 32]),
        needs_token: true,
        ..Request::default()
    };
    let encoded = request.encode(&[Op::Eval(call).into()]).unwrap();
    let expected = b"\x01hhhhhhhhhhhhhhhhhhhhhhhhhhhhhhhh\x01\0\0\0\0\
        \x01\x01\x28e0e1f9fabfc9d4800c877a703b823ac0578ff8db\x01\x01k\x01\x01a\x01";
    assert_eq!(encoded, &expected[..]);

    let error = Error {
        text: "E".into(),
        status: 200,
        is_denial: true,
        is_over_limit: false,
    };
    let replies = vec![
        Reply::Error(error),
        Reply::Double(2.0),
        Reply::Boolean(true),
        Reply::Text("t".into()),
        Reply::Set(vec![Reply::Null, Reply::NullArray]),
    ];
    let blocked = Blocked {
        keys: vec!["k".into()],
        kind: Kind::Zset,
        timeout: Some(Duration::new(3, 4)),
        args: vec!["a".into()],
    };
    let expected =
        b"\x08\x09\x05\x01\x01E\xc8\x01\0\x03\0\0\0\0\0\0\0\x40\x04\x01\x06\x01t\x0a\x02\x07\x08\
        \x01\x01\x01k\x02\x01\x03\x04\x01\x01a";
    assert_eq!(
        encode_replies(replies, Some(blocked)).unwrap(),
        &expected[..]
    );
}

/// These bytes are frozen too.
#[test]
fn released_commands_are_unchanged() {
    let request = Request {
        is_resp3: true,
        database: 2,
        seed: 3,
        value_bytes_max: 4,
        ..Request::default()
    };
    let encoded = request.encode(&[parse("lpop k")]).unwrap();
    assert_eq!(&encoded[..], b"\0\0\x01\x02\x03\x04\x01\0\x02\x04lpop\x01k");
    let replies = vec![
        Reply::OK,
        Reply::Integer(1),
        Reply::bulk("v"),
        Reply::Map(Vec::new()),
    ];
    let encoded = encode_replies(replies, None).unwrap();
    assert_eq!(
        &encoded[..],
        b"\x05\x09\x04\0\x02OK\x02\x02\x05\x01v\x0b\0\0"
    );
}

#[test]
fn replies_come_back_unchanged() {
    let replies = vec![
        Reply::Map(vec![
            Reply::bulk("a"),
            Reply::Set(vec![Reply::Double(-0.5), Reply::Null]),
        ]),
        Error::limit("too long").into(),
        Reply::Array(vec![
            Reply::Boolean(true),
            Reply::NullArray,
            Reply::Text("t".into()),
        ]),
    ];
    let (keys, args) = (vec!["k".into()], vec!["k".into(), "1".into()]);
    let blocked = Some(Blocked {
        keys,
        kind: Kind::Zset,
        timeout: Some(Duration::from_secs(1)),
        args,
    });
    let decoded = decode_replies(&encode_replies(replies.clone(), blocked.clone()).unwrap());
    assert_eq!(
        format!("{:?}", decoded.unwrap()),
        format!("{:?}", (replies, blocked))
    );
}

/// A reply that cannot be decoded would be lost after its commit.
#[test]
fn every_reply_that_is_encoded_can_be_decoded() {
    let nested = |depth| (0..depth).fold(Reply::Null, |it, _| Reply::Array(vec![it]));
    let many = |item, count| Reply::Array(vec![item; count]);
    for (fits, too_large) in [
        (nested(30), nested(31)),
        (many(Reply::Null, 16_370), many(Reply::Null, 16_384)),
        (
            many(Reply::Integer(0), 8_180),
            many(Reply::Integer(0), 8_192),
        ),
        (many(Reply::bulk(""), 8_180), Reply::bulk(vec![0; 16_384])),
    ] {
        assert!(decode_replies(&encode_replies(vec![fits], None).unwrap()).is_some());
        assert!(encode_replies(vec![too_large], None).is_none());
    }
}
