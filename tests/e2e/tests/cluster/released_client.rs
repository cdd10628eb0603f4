//! A program written against the first release of `torc-client`. It is frozen: if it stops compiling or
//! passing, fix the client.

#[macro_use]
mod macros;
mod shapes;
mod v0_2_methods;
mod v0_2_types;
mod v0_3_methods;
mod v0_3_types;
mod v0_4_methods;
mod v0_4_types;
mod v0_5;

use std::time::Duration;

use bytes::Bytes;
use torc_client::{
    Admin, Agreement, BATCH_OPERATIONS_MAX, BatchOp, BatchReply, BucketView, BucketWish, Change,
    ChangeStatus, ChangeView, Client, ClientConfig, Decided, Error, ListOptions, Meta, Outcome,
    OwnersView, Page, Pages, PlanView, Problem, ProgressView, Quorum, Read, ReadOptions, RingView,
    Status, Text, Verdict, VerifyView, Watched, WriteOptions, Written,
};
use torc_e2e::cluster::{Cluster, Options};

const DEADLINE: Duration = Duration::from_secs(15);

async fn use_keys(client: &Client) -> Result<(), Error> {
    let read = ReadOptions {
        r: Some(Quorum::All),
        deadline: None,
    };
    let write = WriteOptions {
        w: Some(Quorum::Count(1)),
        deadline: None,
        ttl: Some(Duration::from_secs(600)),
        content_type: Some("text/plain".into()),
        context: None,
        sloppy: None,
        fsync: false,
    };
    let written: Written = client.put("default", b"a", "one", &write).await?;
    let found: Read = client.get("default", b"a", &read).await?;
    assert_eq!(found.value.expect("stored").bytes, "one");
    let head: Read<Meta> = client.head("default", b"a", &read).await?;
    assert_eq!(head.value.expect("stored").etag, written.etag);
    let etag = written.etag.expect("an ETag");
    let known = (etag.as_str(), Duration::from_millis(100));
    assert_eq!(
        client.watch("default", b"a", known, &read).await?,
        Watched::Unchanged
    );

    let replies: Vec<BatchReply> = client
        .batch("default", &[BatchOp::Get { key: "a".into() }])
        .await?;
    assert_eq!(replies[0].value(), Some(Bytes::from("one")));
    let lines = [r#"{"op":"get","key":"b"}"#.to_owned()];
    assert_eq!(client.batch_lines("default", &lines).await?[0].status, 404);
    let too_many = vec![BatchOp::Delete { key: "a".into() }; BATCH_OPERATIONS_MAX + 1];
    assert!(matches!(
        client.batch("default", &too_many).await,
        Err(Error::BatchTooLong { .. })
    ));

    let mut pages: Pages = client.list("default", ListOptions::default());
    let mut listed = Vec::new();
    while let Some(Page { keys, cursor: _ }) = pages.next_page().await? {
        listed.extend(keys.iter().filter_map(|key| key.key().bytes()));
    }
    assert_eq!(listed, ["a"]);
    let _: Written = client
        .delete("default", b"a", &WriteOptions::default())
        .await?;
    assert_eq!(client.get("default", b"a", &read).await?.value, None);

    let error = client
        .put("missing", b"a", "", &write)
        .await
        .expect_err("no such bucket");
    let problem: &Problem = error.problem().expect("a refusal");
    assert_eq!(
        (problem.status, problem.outcome(), error.outcome()),
        (404, Outcome::NotWritten, Outcome::NotWritten)
    );
    assert!(
        !error.is_clusters_fault() && !problem.is_clusters_fault(),
        "{problem}"
    );
    assert_eq!(
        client.ring().await?.members[0].http,
        client.config().nodes[0]
    );
    Ok(())
}

async fn administer(admin: &Admin) -> Result<(), Error> {
    assert_eq!(admin.ready().await?, Ok::<(), String>(()));
    let status: Status = admin.status().await?;
    assert_eq!(status.verdict, Verdict::Healthy, "one node without a fault");
    let owners: OwnersView = admin.owners("default", b"a").await?;
    let verified: VerifyView = admin.verify("default", b"a").await?;
    assert_eq!(
        [owners.key(), verified.key()],
        [Text::of(b"a"), Text::of(b"a")]
    );
    let agreement: Agreement = admin.repair().await?;
    assert_eq!(agreement.node, admin.agreement().await?.node);

    let change: ChangeView = admin.change().await?;
    assert!(change.is_idle() && change.incomplete().count() <= 1);
    assert_eq!(
        (change.progress().done, change.seconds_left()),
        (ProgressView::default().done, None)
    );
    assert_eq!(ChangeStatus::from(&change).phase, "idle");
    assert!(matches!(admin.abort().await, Err(Error::Refused { .. })));

    let buckets: Vec<BucketView> = admin.buckets().await?;
    assert_eq!(buckets[0].conflict, "lww");
    let created: BucketView = admin.put_bucket("other", &BucketWish::default()).await?;
    admin.delete_bucket(&created.name).await?;

    let ring: RingView = admin.ring().await?;
    let changes = [Change::Reweigh {
        node: ring.members[0].name.clone(),
        weight: 200,
    }];
    let plan: PlanView = admin.plan(&changes).await?;
    let decided: Decided = admin.commit(&changes, Some(plan.config_version)).await?;
    assert!(decided.ring_version > ring.ring_version);
    Ok(())
}

#[tokio::test]
async fn a_program_for_the_first_release_still_runs() -> Result<(), Error> {
    let cluster = Cluster::start(1, Options::default());
    let node = &cluster.nodes[0];
    let client = Client::new(ClientConfig::new([node.http.to_string()]))?;
    let admin = Admin::new(vec![node.admin.to_string()], DEADLINE)?;
    // Spawned, because the futures must stay `Send`.
    let program = tokio::spawn(async move {
        use_keys(&client).await?;
        administer(&admin).await
    });
    program.await.expect("no panic")
}
