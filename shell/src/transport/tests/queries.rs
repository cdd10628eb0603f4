//! Queries for monitoring.

use super::*;

fn echo(node: &Node) {
    let mut queries = node.transport.queries();
    tokio::spawn(async move {
        while let Some((request, reply)) = queries.recv().await {
            let _ = reply.send(request);
        }
    });
}

async fn ask(node: &Node, to: u64) -> Result<Bytes, QueryError> {
    node.transport.query(NodeId(to), "ping".into()).await
}

#[tokio::test]
async fn members_respond_to_more_queries_than_streams() {
    let mut nodes = Cluster::new().nodes(2);
    nodes.iter().for_each(echo);
    nodes[0].link(2, true).await;
    nodes[1].link(1, true).await;
    for (from, to) in [(0, 2), (1, 1), (0, 1)] {
        for _ in 0..10 {
            assert_eq!(ask(&nodes[from], to).await, Ok("ping".into()));
        }
    }
    assert_eq!(ask(&nodes[0], 9).await, Err(QueryError::Unreachable));
    nodes[1].transport.set_cut(["n1".to_owned()].into());
    assert_eq!(ask(&nodes[0], 2).await, Err(QueryError::Unreachable));
}

#[tokio::test]
async fn guest_gets_no_response() {
    let cluster = Cluster::new();
    let (member, guest) = (cluster.node(1), cluster.node(2));
    echo(&member);
    guest.transport.dial(&member.member.peer).await.unwrap();
    assert_eq!(ask(&guest, 1).await, Err(QueryError::Unreachable));
    assert_eq!(member.refused(Reason::Guest), 1);
}

#[tokio::test]
async fn activity_changes_with_each_exchange() {
    let mut nodes = Cluster::new().nodes(2);
    nodes.iter().for_each(echo);
    nodes[0].link(2, true).await;
    nodes[1].link(1, true).await;
    let activity = |node| nodes[0].transport.activity(NodeId(node)).map(|it| it.0);
    let before = activity(2);
    assert!(ask(&nodes[0], 2).await.is_ok());
    assert!(before.is_some() && activity(2) != before);
    assert_eq!(activity(9), None);
}
