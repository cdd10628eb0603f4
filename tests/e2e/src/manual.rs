//! Reads the manual's Markdown pages and runs their commands as a reader would.
//!
//! A command must succeed unless it ends in one of these comments:
//!
//! - `# => TEXT`: it prints exactly this. For `curl -i`, this is the HTTP status.
//! - `# exits N`: it ends with this exit code.
//!
//! A line that begins with `# Untested` excludes the rest of its code block.

use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{self, Receiver};
use std::thread;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use tempfile::TempDir;

use crate::services::{self, Service};
use crate::{binary, process};

/// Makes an HTTP error fail the command, and keeps curl on loopback.
const CURLRC: &str = "silent\nshow-error\nfail-with-body\nmax-time = 60\nnoproxy = \"*\"\n";
const COMMAND_TIMEOUT: Duration = Duration::from_secs(300);

/// Returns the root of the checkout.
pub fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

/// A Markdown page, or a section of one.
#[derive(Debug)]
pub struct Page {
    /// The file.
    pub path: PathBuf,
    /// Its Markdown.
    pub text: String,
}

impl Page {
    /// Reads a page; a relative path starts at [`root`].
    pub fn read(path: impl AsRef<Path>) -> Self {
        let path = root().join(path);
        let text = fs::read_to_string(&path)
            .unwrap_or_else(|error| panic!("read {}: {error}", path.display()));
        Self { path, text }
    }

    /// Returns the text between this second-level heading and the next one.
    #[must_use]
    pub fn section(&self, heading: &str) -> Self {
        let Some((_, rest)) = self.text.split_once(&format!("\n## {heading}\n")) else {
            panic!("{} has no section {heading:?}", self.path.display());
        };
        Self {
            path: self.path.clone(),
            text: rest.split("\n## ").next().unwrap_or(rest).to_owned(),
        }
    }

    /// Returns the language and the contents of each code block.
    pub fn code(&self) -> impl Iterator<Item = (&str, &str)> {
        let fenced = self.text.split("```").skip(1).step_by(2);
        fenced.map(|block| block.split_once('\n').unwrap_or(("", block)))
    }

    /// Returns the contents of the code blocks in this language.
    pub fn blocks(&self, language: &str) -> Vec<&str> {
        let blocks = self.code().filter(|(found, _)| *found == language);
        blocks.map(|(_, contents)| contents).collect()
    }

    /// Returns the `sh` blocks, without the commands that are marked as untested.
    pub fn script(&self) -> String {
        self.blocks("sh").into_iter().map(tested_part).collect()
    }

    /// Returns the text outside code blocks.
    pub fn prose(&self) -> String {
        self.text.split("```").step_by(2).collect()
    }

    /// Returns the headings of all levels.
    pub fn headings(&self) -> Vec<String> {
        let prose = self.prose();
        let headings = prose.lines().filter(|line| line.starts_with('#'));
        headings
            .map(|line| line.trim_start_matches('#').trim().to_owned())
            .collect()
    }
}

/// Returns the part of a code block before its `# Untested` line.
pub fn tested_part(block: &str) -> &str {
    let lines = block.split_inclusive('\n');
    let tested = lines.take_while(|line| !line.trim_start().starts_with("# Untested"));
    &block[..tested.map(str::len).sum()]
}

/// Splits a script into commands, each of the fewest lines that bash can parse.
#[track_caller]
fn commands(script: &str) -> Vec<String> {
    let mut commands = Vec::new();
    let mut lines = Vec::new();
    for line in script.lines() {
        if lines.is_empty() && (line.trim().is_empty() || line.trim_start().starts_with('#')) {
            continue;
        }
        lines.push(line);
        let command = lines.join("\n");
        if !line.ends_with('\\') && parses(&command) {
            commands.push(command);
            lines.clear();
        }
    }
    assert!(lines.is_empty(), "incomplete command: {lines:#?}");
    commands
}

fn parses(command: &str) -> bool {
    let mut check = Command::new("bash");
    let output = check.env("LC_ALL", "C").args(["-nc", command]).output();
    let output = output.expect("run bash");
    // An unterminated here-document is only a warning.
    output.status.success() && output.stderr.is_empty()
}

/// Returns whether a command's exit code and standard output are what its comment says.
fn is_as_documented(command: &str, code: &str, output: &str) -> bool {
    // The lines after a `<<` are data.
    let mut lines = command.lines();
    let here_document = lines.clone().find(|line| line.contains("<<"));
    let line = here_document.or(lines.next_back()).unwrap_or_default();
    if let Some((_, expected)) = line.rsplit_once(" # exits ") {
        return code == expected;
    }
    match line.rsplit_once(" # => ") {
        Some((_, status)) if command.starts_with("curl -i ") => {
            output.split(' ').nth(1) == Some(status)
        }
        Some((_, expected)) => code == "0" && output.trim_end() == expected,
        None => code == "0",
    }
}

/// A shell in an empty home directory, with the tested `torc` on its path.
#[derive(Debug)]
pub struct Terminal {
    shell: Child,
    exit_codes: Receiver<String>,
    timeout: Duration,
    commands_run: usize,
    home: TempDir,
}

impl Terminal {
    /// Starts the shell.
    pub fn open() -> Self {
        let home = TempDir::with_prefix("torc-manual-").expect("a directory");
        symlink(binary::torc(), home.path().join("torc")).expect("link the binary");
        fs::write(home.path().join(".curlrc"), CURLRC).expect("write .curlrc");
        let mut command = bash(home.path());
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut shell = process::spawn(command);
        let lines = BufReader::new(shell.stdout.take().expect("a pipe")).lines();
        let (sender, exit_codes) = mpsc::sync_channel(1);
        thread::spawn(move || {
            lines
                .map_while(Result::ok)
                .try_for_each(|it| sender.send(it))
        });
        Self {
            exit_codes,
            timeout: COMMAND_TIMEOUT,
            shell,
            commands_run: 0,
            home,
        }
    }

    /// Returns the home and working directory.
    pub fn home(&self) -> &Path {
        self.home.path()
    }

    /// Starts a long-running command, as if in a second terminal.
    pub fn start(&self, name: &str, command: &str) -> Service {
        let mut shell = bash(self.home());
        shell.args(["-c", &format!("exec {command}")]);
        Service::start(name, self.home(), &shell)
    }

    /// Runs a script command by command, and returns the standard output of the last one.
    #[track_caller]
    pub fn run(&mut self, script: &str) -> String {
        let mut output = String::new();
        for command in commands(script) {
            eprintln!("$ {command}");
            output = match self.try_run(&command) {
                Ok(output) => output,
                Err(error) => panic!("{error}"),
            };
        }
        output
    }

    /// Runs one command and returns its standard output. Variables persist between commands.
    ///
    /// # Errors
    /// If the result is not as documented; describes the command and what it did.
    pub fn try_run(&mut self, command: &str) -> Result<String, String> {
        // Separate files, because a background job may still write to those of an earlier command.
        self.commands_run += 1;
        let [script, out, err] =
            ["sh", "out", "err"].map(|extension| format!(".{}.{extension}", self.commands_run));
        // From a file, so that no command can read or swallow the shell's input.
        fs::write(self.home().join(&script), format!("{command}\n")).expect("write the command");
        let input = self.shell.stdin.as_mut().expect("a pipe");
        writeln!(input, ". ~/{script} </dev/null >~/{out} 2>~/{err}; echo $?")
            .expect("write to the shell");
        let code = self.exit_codes.recv_timeout(self.timeout);
        let [out, err] = [out, err].map(|name| {
            let bytes = fs::read(self.home().join(name)).unwrap_or_default();
            String::from_utf8_lossy(&bytes).into_owned()
        });
        let code =
            code.unwrap_or_else(|error| panic!("{command}\nno exit code: {error}\n{out}{err}"));
        if is_as_documented(command, &code, &out) {
            Ok(out)
        } else {
            Err(format!("{command}\nexit code: {code}\n{out}{err}"))
        }
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        for job in services::children(&self.shell) {
            let _ = kill(job, Signal::SIGKILL);
        }
        let _ = self.shell.kill();
        let _ = self.shell.wait();
    }
}

fn bash(home: &Path) -> Command {
    let path = std::env::var("PATH").unwrap_or_default();
    let mut command = process::command(&[], Path::new("bash"), home);
    command
        .args(["-u", "-o", "pipefail"])
        .current_dir(home)
        .env("PATH", format!("{}:{path}", home.display()))
        .env("TMPDIR", home)
        .env("CURL_HOME", home)
        .env("NO_COLOR", "1")
        .env_remove("COLUMNS")
        .env_remove("XDG_RUNTIME_DIR")
        .env_remove("XDG_STATE_HOME");
    command
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_script_is_split_into_whole_commands() {
        let script = "# note\na \\\n  b\n\nfor x in y; do\n  z\ndone\nc # => d\n";
        let expected = ["a \\\n  b", "for x in y; do\n  z\ndone", "c # => d"];
        assert_eq!(commands(script), expected);
        let whole = [
            "cat <<'EOF'\n# data\n\nit's\nEOF",
            "if a; then\nb\nfi",
            "a |\nb",
            "echo 'a\nb'",
        ];
        assert_eq!(commands(&whole.join("\n")), whole);
    }

    #[test]
    #[should_panic(expected = "incomplete command")]
    fn unterminated_here_document_is_refused() {
        commands("cat <<EOF\ndata\n");
    }

    #[test]
    fn untested_marker_covers_the_rest_of_its_block() {
        let text = "```sh\na\n# Untested: why\nb\n```\n```text\nc\n```\n```sh\nd\n```\n";
        let page = Page {
            path: PathBuf::new(),
            text: text.to_owned(),
        };
        assert_eq!(page.script(), "a\nd\n");
    }

    #[test]
    fn here_document_runs_and_syntax_error_does_not_hang() {
        let mut terminal = Terminal::open();
        assert_eq!(terminal.run("x=1\ncat <<EOF\n$x\nEOF\n"), "1\n");
        assert!(terminal.try_run("echo 'open").is_err());
        terminal.run("echo $x # => 1");
    }

    #[test]
    #[should_panic(expected = "no exit code")]
    fn endless_command_times_out() {
        let mut terminal = Terminal::open();
        terminal.timeout = Duration::from_millis(100);
        terminal.run("sleep 60");
    }

    #[test]
    fn a_result_that_differs_from_its_comment_is_rejected() {
        for (command, code, output, expected) in [
            ("torc get k", "0", "v", true),
            ("torc get k", "1", "", false),
            ("torc get k # => 1", "0", "1\n", true),
            ("torc get k # => 1", "0", "11\n", false),
            ("torc get k # => 1", "1", "1\n", false),
            ("torc get k # exits 3", "3", "", true),
            ("torc get k # exits 3", "0", "", false),
            ("torc txn <<EOF # exits 1\n{}\nEOF", "1", "", true),
            ("cat <<EOF\nx # exits 1\nEOF", "1", "", false),
            ("curl -i URL # => 412", "22", "HTTP/1.1 412 Failed", true),
            ("curl -i URL # => 412", "0", "HTTP/1.1 200 OK 412", false),
        ] {
            let found = is_as_documented(command, code, output);
            assert_eq!(found, expected, "{command}: {code} {output}");
        }
    }
}
