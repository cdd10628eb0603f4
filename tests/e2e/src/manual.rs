//! Reads the manual's Markdown pages and runs their commands as a reader would.
//!
//! A command must succeed unless it ends in one of these comments:
//!
//! - `# => TEXT`: it prints exactly this. For `curl -i`, this is the HTTP status.
//! - `# exits N`: it ends with this exit code.
//! - `# until Ctrl-C`, or `# until Ctrl-C; prints TEXT`: it prints something, or this, and keeps running until
//!   [`Terminal::interrupt`].
//!
//! A line that begins with `# Untested` excludes the rest of its code block. HTML comments between the blocks direct
//! the tests: see [`Page::steps`].

mod output;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::fs::symlink;
use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{self, Receiver};
use std::thread;
use std::time::Duration;

use nix::sys::signal::{Signal, kill, killpg};
use nix::unistd::Pid;
use tempfile::TempDir;

use crate::services::{self, Service};
use crate::{binary, process, wait};

/// Makes an HTTP error fail the command, and keeps curl on loopback.
const CURLRC: &str = "silent\nshow-error\nfail-with-body\nmax-time = 60\nnoproxy = \"*\"\n";
const COMMAND_TIMEOUT: Duration = Duration::from_secs(300);
/// Marks a command that runs until it is stopped.
pub const UNTIL_INTERRUPTED: &str = " # until Ctrl-C";

/// In a script, precedes each line that the last code block must have printed.
const OUTPUT_LINE: &str = "#| ";
/// In a script, marks the start of a code block whose output is checked.
const BLOCK_START: &str = "#|start";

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

/// A code block of a page, or a directive for its test.
#[derive(Debug, PartialEq, Eq)]
pub enum Step<'a> {
    /// A code block.
    Block {
        /// The word after the opening fence.
        language: &'a str,
        /// The lines between the fences.
        code: &'a str,
        /// The file that runs this block, if the page names one.
        test: Option<&'a str>,
    },
    /// A hidden command that prepares something the reader already has.
    Run(&'a str),
    /// A placeholder in the later blocks, and its value.
    Replace(&'a str, &'a str),
    /// The next block shows the output of the previous one.
    Output,
}

impl Page {
    /// Reads a page; a relative path starts at [`root`]. Code blocks in list items lose the list's indentation.
    pub fn read(path: impl AsRef<Path>) -> Self {
        let path = root().join(path);
        let text = fs::read_to_string(&path)
            .unwrap_or_else(|error| panic!("read {}: {error}", path.display()));
        let text = unindent_blocks(&text);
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

    /// Returns the contents of the first code block that begins with `start`.
    #[track_caller]
    pub fn block(&self, start: &str) -> &str {
        let Some((_, code)) = self.code().find(|(_, code)| code.starts_with(start)) else {
            panic!("no block of {} begins with {start:?}", self.path.display());
        };
        code
    }

    /// Returns the code blocks and directives in order. A directive is a line `<!-- test: ... -->` with one of:
    ///
    /// - `in FILE`: this file runs the next block.
    /// - `all LANGUAGE in FILE`: it runs all later blocks of that language.
    /// - `run COMMAND`
    /// - `replace PLACEHOLDER with VALUE`
    /// - `output`: the next block shows what the previous one prints.
    pub fn steps(&self) -> Vec<Step<'_>> {
        let mut steps = Vec::new();
        let mut tests = BTreeMap::new();
        for (prose, block) in self
            .text
            .split("```")
            .step_by(2)
            .zip(self.code().map(Some).chain([None]))
        {
            let mut test = None;
            for line in prose.lines() {
                let Some(directive) = line.trim().strip_prefix("<!-- test: ") else {
                    continue;
                };
                let words = directive.strip_suffix(" -->").unwrap_or_default();
                let (verb, rest) = words.split_once(' ').unwrap_or((words, ""));
                match (verb, rest.split_once(" in "), rest.split_once(" with ")) {
                    ("in", ..) => test = Some(rest),
                    ("all", Some((language, file)), _) => {
                        tests.insert(language, file);
                    }
                    ("output", ..) => steps.push(Step::Output),
                    ("run", ..) => steps.push(Step::Run(rest)),
                    ("replace", _, Some((from, to))) => steps.push(Step::Replace(from, to)),
                    _ => panic!("{}: invalid directive {line}", self.path.display()),
                }
            }
            steps.extend(block.map(|(language, code)| Step::Block {
                language,
                code,
                test: test.or_else(|| tests.get(language).copied()),
            }));
        }
        steps
    }

    /// Returns the `sh` blocks that name no test of their own, with the directives applied.
    pub fn guide_script(&self) -> String {
        let steps = self.steps();
        let mut script = String::new();
        let mut replacements = Vec::new();
        for (position, step) in steps.iter().enumerate() {
            match *step {
                Step::Block {
                    language: "sh",
                    code,
                    test: None,
                } => {
                    let mut code = tested_part(code).to_owned();
                    for &(from, to) in &replacements {
                        code = code.replace(from, to);
                    }
                    if let [Step::Output, Step::Block { code: shown, .. }, ..] =
                        steps[position + 1..]
                    {
                        script.extend([BLOCK_START, "\n", &code]);
                        script.extend(shown.lines().flat_map(|line| [OUTPUT_LINE, line, "\n"]));
                    } else {
                        script.push_str(&code);
                    }
                }
                Step::Run(command) => script.extend([command, "\n"]),
                Step::Replace(from, to) => replacements.push((from, to)),
                Step::Block { .. } | Step::Output => {}
            }
        }
        script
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

/// Removes the indentation of each opening fence from its whole code block.
fn unindent_blocks(text: &str) -> String {
    let mut indentation = None;
    let mut result = String::new();
    for line in text.split_inclusive('\n') {
        let fence = line
            .find("```")
            .map(|at| &line[..at])
            .filter(|before| before.trim().is_empty());
        let prefix = indentation.or(fence).unwrap_or_default();
        result.push_str(line.strip_prefix(prefix).unwrap_or(line));
        if fence.is_some() {
            indentation = indentation.xor(fence);
        }
    }
    result
}

/// Returns the part of a code block before its `# Untested` line.
pub fn tested_part(block: &str) -> &str {
    let lines = block.split_inclusive('\n');
    let tested = lines.take_while(|line| !line.trim_start().starts_with("# Untested"));
    &block[..tested.map(str::len).sum()]
}

/// Splits a script into commands, each of the fewest lines that bash can parse, and the lines that check output.
#[track_caller]
fn commands(script: &str) -> Vec<String> {
    let mut commands = Vec::new();
    let mut lines = Vec::new();
    for line in script.lines() {
        if lines.is_empty() && (line == BLOCK_START || line.starts_with(OUTPUT_LINE)) {
            commands.push(line.to_owned());
            continue;
        }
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

/// A command that runs until it is stopped, in its own process group.
#[derive(Debug)]
struct Job {
    command: String,
    child: Child,
    log: PathBuf,
}

impl Job {
    /// Signals the process group, unless the command has been reaped.
    fn signal(&mut self, signal: Signal) {
        if self.is_running() {
            let _ = killpg(Pid::from_raw(self.child.id().cast_signed()), signal);
        }
    }

    fn is_running(&mut self) -> bool {
        matches!(self.child.try_wait(), Ok(None))
    }

    fn output(&self) -> String {
        String::from_utf8_lossy(&fs::read(&self.log).unwrap_or_default()).into_owned()
    }
}

impl Drop for Job {
    fn drop(&mut self) {
        self.signal(Signal::SIGKILL);
        let _ = self.child.wait();
        if thread::panicking() {
            eprintln!("---- output of {}\n{}", self.command, self.output());
        }
    }
}

/// A shell in an empty home directory, with the tested `torc` on its path and [`root`] in `$CHECKOUT`.
#[derive(Debug)]
pub struct Terminal {
    shell: Child,
    exit_codes: Receiver<String>,
    timeout: Duration,
    commands_run: usize,
    /// What the commands of the current code block have printed, on standard output and standard error.
    printed: String,
    jobs: Vec<Job>,
    home: TempDir,
}

impl Terminal {
    /// Starts the shell.
    pub fn open() -> Self {
        Self::with_binary(binary::torc())
    }

    /// Starts the shell with another copy of `torc`.
    pub fn with_binary(torc: &Path) -> Self {
        let home = TempDir::with_prefix("torc-manual-").expect("a directory");
        symlink(torc, home.path().join("torc")).expect("link the binary");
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
            printed: String::new(),
            jobs: Vec::new(),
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
            if command == BLOCK_START {
                self.printed.clear();
            } else if let Some(shown) = command.strip_prefix(OUTPUT_LINE) {
                assert!(
                    output::contains_line(&self.printed, shown),
                    "the page shows {shown:?}, but the commands printed:\n{}",
                    self.printed
                );
            } else {
                eprintln!("$ {command}");
                output = match self.try_run(&command) {
                    Ok(output) => output,
                    Err(error) => panic!("{error}"),
                };
            }
        }
        output
    }

    /// Runs one command and returns its standard output. Variables persist between commands.
    ///
    /// # Errors
    /// If the result is not as documented; describes the command and what it did.
    pub fn try_run(&mut self, command: &str) -> Result<String, String> {
        if let Some((program, comment)) = command.rsplit_once(UNTIL_INTERRUPTED) {
            let expected = comment.strip_prefix("; prints ").unwrap_or_default();
            return self.start_job(program, expected);
        }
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
        self.printed.extend([&out, "\n", &err, "\n"]);
        if is_as_documented(command, &code, &out) {
            Ok(out)
        } else {
            Err(format!("{command}\nexit code: {code}\n{out}{err}"))
        }
    }

    /// Starts a command with this shell's directory and exported variables, and returns its output once that
    /// contains `expected`.
    fn start_job(&mut self, command: &str, expected: &str) -> Result<String, String> {
        let state = self.try_run("export -p; printf 'cd %q\\n' \"$PWD\"")?;
        let log = self.home().join(format!(".{}.log", self.commands_run));
        let file = File::create(&log).expect("create the log");
        let mut shell = bash(self.home());
        shell
            .args(["-c", &format!("{state}{command}")])
            .process_group(0)
            .stdin(Stdio::null())
            .stdout(file.try_clone().expect("duplicate the log"))
            .stderr(file);
        let mut job = Job {
            command: command.to_owned(),
            child: process::spawn(shell),
            log,
        };
        let is_running = wait::try_until(expected, self.timeout, || {
            let (is_running, output) = (job.is_running(), job.output());
            let is_ready = !output.is_empty() && output.contains(expected);
            (is_ready || !is_running)
                .then_some(is_running)
                .ok_or(output)
        });
        let output = job.output();
        if !is_running.map_err(|error| format!("{command}\n{error}"))? {
            return Err(format!("{command}\nexited before Ctrl-C\n{output}"));
        }
        self.jobs.push(job);
        self.printed.push_str(&output);
        Ok(output)
    }

    /// Presses Ctrl-C for each `# until Ctrl-C` command, newest first. Each must still be running, and then exit with
    /// 0 or 130, or by that signal.
    #[track_caller]
    pub fn interrupt(&mut self) {
        while let Some(mut job) = self.jobs.pop() {
            assert!(job.is_running(), "{} exited before Ctrl-C", job.command);
            job.signal(Signal::SIGINT);
            let status = wait::until("the command to exit", self.timeout, || {
                job.child.try_wait().expect("wait").ok_or("running")
            });
            assert!(
                matches!(status.code(), Some(0 | 130))
                    || status.signal() == Some(Signal::SIGINT as i32),
                "{}: {status}",
                job.command
            );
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
        .env("CHECKOUT", root())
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
    fn directives_select_prepare_and_adapt_blocks() {
        let text = "<!-- test: in a.rs -->\n```sh\na\n```\n```sh\nb HOST\n```\n\
            <!-- test: run c -->\n<!-- test: replace HOST with h -->\n```sh\nd HOST\n```\n\
            <!-- test: all sh in e.rs -->\n```sh\ne\n```\n```sh\nf\n```\n<!-- test: run g -->\n";
        let page = Page {
            path: PathBuf::new(),
            text: text.to_owned(),
        };
        assert_eq!(page.guide_script(), "b HOST\nc\nd h\ng\n");
        assert_eq!(page.block("f"), "f\n");
    }

    #[test]
    fn blocks_in_list_items_lose_only_the_indentation_of_the_list() {
        let text = "1. a\n\n   ```sh\n   b\n\n     c\n   ```\n   d ```\n";
        assert_eq!(
            unindent_blocks(text),
            "1. a\n\n```sh\nb\n\n  c\n```\n   d ```\n"
        );
    }

    #[test]
    #[should_panic(expected = "the page shows \"earlier\"")]
    fn shown_output_must_come_from_the_previous_block() {
        let text = "```sh\necho earlier\n```\n```sh\necho a\necho b >&2\n```\n\
            <!-- test: output -->\n```text\na\nb\nearlier\n```\n";
        let page = Page {
            path: PathBuf::new(),
            text: text.to_owned(),
        };
        Terminal::open().run(&page.guide_script());
    }

    #[test]
    fn long_running_command_lasts_until_interrupted() {
        let mut terminal = Terminal::open();
        let server =
            "(trap 'touch $NAME; exit 0' INT; echo a; echo b; while :; do sleep 0.05 & wait; done)";
        terminal.run(&format!(
            "mkdir d; cd d; export NAME=stopped\n{server} # until Ctrl-C; prints b"
        ));
        terminal.run("test -e stopped # exits 1");
        terminal.interrupt();
        terminal.run("test -e stopped");
        let error = terminal
            .try_run("echo a # until Ctrl-C; prints b")
            .expect_err("it exits");
        assert!(error.contains("exited before Ctrl-C"), "{error}");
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
