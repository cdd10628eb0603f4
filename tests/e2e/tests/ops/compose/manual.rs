//! The commands of docs/guides/setup.md and docker/README.md, on the core profile, and those of
//! docs/tutorial/first-cluster.md on the full one.

use torc_e2e::manual::Page;
use torc_e2e::ports;
use torc_e2e::workload::is_long;

use super::stack::{Compose, IMAGE, Stack, docker, has_engine, succeed};
use super::{SEEN_MAX, down_leaves_nothing, poll};

fn node_rejoins_after_losing_its_volume(stack: &Stack) {
    let node = stack.container("node-1");
    docker(&["kill", &node]);
    let wipe = format!(
        "run --rm --network none --volumes-from {node} --entrypoint find {IMAGE} /data -mindepth 1 -delete"
    );
    docker(&wipe.split(' ').collect::<Vec<_>>());
    docker(&["start", &node]);
    let page = Page::read("docker/README.md");
    poll("the old identity to be removed", SEEN_MAX, || {
        let output = stack.documented(page.block("docker exec")).output();
        let output = output.expect("run sh");
        let removed = output.status.success();
        removed.then_some(()).ok_or(format!("{output:?}"))
    });
    succeed(&mut stack.documented(
        "docker exec torc-node-2-1 torc status --until healthy --nodes 3 --timeout 3m",
    ));
}

/// The second container listens on another port, which the image's health check must find.
fn a_single_container_keeps_its_data(stack: &Stack, page: &Page) {
    const HEALTH_CHECK: &str = "{{range slice .Config.Healthcheck.Test 1}}{{.}} {{end}}";
    let start = page.block("docker run");
    let (restart, _) = start.split_once("curl").expect("a request");
    let restart = restart
        .replace(":8081:8081", ":8081:8090")
        .replace("0.0.0.0:8081", "0.0.0.0:8090");
    let script = format!(
        "trap 'docker rm -f torc-single; docker volume rm torc-single' EXIT
        {start}
        docker rm -f torc-single
        {restart}
        docker exec torc-single $(docker inspect -f '{HEALTH_CHECK}' torc-single)
        curl http://127.0.0.1:8081/kv/default/greeting"
    )
    .replace("torc-single", "$COMPOSE_PROJECT_NAME-single")
    .replace("torc:local", IMAGE)
    .replace("127.0.0.1:8081", &ports::free().to_string());
    let output = succeed(&mut stack.documented(&script));
    assert!(output.contains("hello"), "{output}");
}

#[test]
fn core_profile_works_as_documented() {
    if !has_engine() {
        return;
    }
    let stack = Stack::new(Compose::Two.or_other());
    let page = Page::read("docs/guides/setup.md");
    let output = succeed(&mut stack.documented(page.block("make up ")));
    assert!(output.contains("hello"), "{output}");
    a_single_container_keeps_its_data(&stack, &page);
    if is_long() {
        node_rejoins_after_losing_its_volume(&stack);
        let output = succeed(&mut stack.documented(page.block("make up SECURE=1")));
        assert!(output.contains("\"components\""), "{output}");
    }
    down_leaves_nothing(stack);
}

mod long {
    use super::{Compose, Page, SEEN_MAX, Stack, down_leaves_nothing, has_engine, poll, succeed};
    use crate::manual::TUTORIAL;

    #[test]
    fn the_tutorial_works_on_the_full_stack() {
        if !has_engine() {
            return;
        }
        let stack = Stack::new(Compose::Two.or_other());
        let page = Page::read(TUTORIAL).section("8. Run the full stack");
        let [up, kill, query, restart, enqueue, read, down] = page.blocks("sh")[..] else {
            panic!("unexpected code blocks: {page:?}")
        };
        let run = |block: &str, expected: &str| {
            let output = succeed(&mut stack.documented(block));
            assert!(output.contains(expected), "{block}{output}");
        };
        // For the steps at which the page tells the reader to wait or to repeat the command.
        let repeat = |block: &str, expected: &[&str]| {
            poll(block, SEEN_MAX, || {
                let output = stack.documented(block).output().expect("run sh");
                let text =
                    String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
                let is_complete = expected.iter().all(|part| text.contains(part));
                is_complete.then_some(()).ok_or(text)
            });
        };
        run(
            &up.replace("target/bin/torc", "\"$TORC_BIN\""),
            "all healthy",
        );
        run(kill, "hello");
        repeat(query, &[r#","2"]"#]);
        run(restart, "healthy: 3 of 3 nodes");
        run(enqueue, "202 Accepted");
        repeat(read, &["later", " cache "]);
        run(down, "");
        down_leaves_nothing(stack);
    }
}
