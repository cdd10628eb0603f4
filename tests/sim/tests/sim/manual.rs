//! The commands of `docs/internals/simulator.md`.

#[test]
#[allow(clippy::disallowed_methods, clippy::disallowed_types)] // reads a page and runs the binary; no world sees either
fn documented_commands_run() {
    let page = std::fs::read_to_string("../../docs/internals/simulator.md").expect("the page");
    let block = page.split("```").nth(1).expect("a code block");
    let commands: Vec<_> = block.lines().skip(1).collect();
    assert!(!commands.is_empty());
    for command in commands {
        let rest = command.strip_prefix("cargo run --release -p torc-sim -- ");
        let (arguments, comment) = rest.and_then(|it| it.split_once('#')).expect(command);
        let output = std::process::Command::new(env!("CARGO_BIN_EXE_torc-sim"))
            .args(arguments.split_whitespace())
            .output()
            .expect("run torc-sim");
        let expected = i32::from(comment.ends_with("exits 1"));
        assert_eq!(
            output.status.code(),
            Some(expected),
            "{command}: {output:?}"
        );
    }
}
