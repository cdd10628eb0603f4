//! An operator's commands against one node, and starts that must be refused.

use std::path::Path;
use std::process::Stdio;

use crate::cluster::{Formation, Node, READY_MAX};
use crate::process::torc;
use crate::wait;

impl Node {
    /// Runs `torc WORDS` against the admin listener, and returns its exit code and output.
    pub fn operate(&self, words: &str) -> (Option<i32>, String) {
        let output = torc(self.log.parent().unwrap_or(Path::new("/")))
            .args(words.split(' '))
            .args(["--admin", &self.admin.to_string()])
            .stdin(Stdio::null())
            .output()
            .unwrap_or_else(|error| panic!("run torc {words}: {error}"));
        (
            output.status.code(),
            String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned(),
        )
    }

    /// Runs `torc WORDS` against the admin listener. It must exit with `code` and print `expected`.
    #[track_caller]
    pub fn assert_command(&self, words: &str, code: i32, expected: &str) -> String {
        let (actual, text) = self.operate(words);
        assert!(
            actual == Some(code) && text.contains(expected),
            "torc {words} exited with {actual:?}: {text}"
        );
        text
    }

    /// Repeats `torc WORDS` until it prints `expected`, and returns its output.
    #[track_caller]
    pub fn wait_command(&self, words: &str, expected: &str) -> String {
        wait::slowly_until(
            &format!("torc {words} to print {expected:?}"),
            READY_MAX,
            || {
                let (_, text) = self.operate(words);
                if text.contains(expected) {
                    Ok(text)
                } else {
                    Err(text)
                }
            },
        )
    }

    /// Starts the process, which must fail and log `reason`. Returns that run's log.
    #[track_caller]
    pub fn assert_exits(&mut self, formation: &Formation, reason: &str) -> String {
        let before = self.log().len();
        self.launch(formation);
        let status = self.wait_exit(READY_MAX);
        let log = self.log_since(before);
        assert!(!status.success() && log.contains(reason), "{status}: {log}");
        log
    }
}
