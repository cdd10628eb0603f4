//! Reads the manual's Markdown pages and runs their commands as a reader would.
//!
//! A command must succeed unless it ends in one of these comments:
//!
//! - `# => TEXT`: it prints exactly this. For `curl -i`, this is the HTTP status.
//! - `# exits N`: it ends with this exit code.

use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Stdio};

use tempfile::TempDir;

use crate::services::Service;
use crate::{binary, process};

/// Makes an HTTP error fail the command, and keeps curl on loopback.
const CURLRC: &str = "silent\nshow-error\nfail-with-body\nmax-time = 60\nnoproxy = \"*\"\n";

/// Returns the root of the checkout.
pub fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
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

    /// Returns the contents of the code blocks in this language.
    pub fn blocks(&self, language: &str) -> Vec<&str> {
        let fenced = self.text.split("```").skip(1).step_by(2);
        fenced
            .filter_map(|block| block.strip_prefix(language)?.strip_prefix('\n'))
            .collect()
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

/// Splits a script into commands. A command continues over indented lines and `done`.
fn commands(script: &str) -> Vec<String> {
    let mut commands: Vec<String> = Vec::new();
    for line in script.lines() {
        match commands.last_mut() {
            _ if line.is_empty() || line.starts_with('#') => {}
            Some(last) if line.starts_with(' ') || line == "done" => {
                last.push('\n');
                last.push_str(line);
            }
            _ => commands.push(line.to_owned()),
        }
    }
    commands
}

/// Returns whether a command's exit code and standard output are what its comment says.
fn is_as_documented(command: &str, code: &str, output: &str) -> bool {
    if let Some((_, expected)) = command.rsplit_once(" # exits ") {
        return code == expected;
    }
    match command.rsplit_once(" # => ") {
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
    exit_codes: BufReader<ChildStdout>,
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
        Self {
            exit_codes: BufReader::new(shell.stdout.take().expect("a pipe")),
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
        let [out, err] = ["out", "err"].map(|stream| format!(".{}.{stream}", self.commands_run));
        let input = self.shell.stdin.as_mut().expect("a pipe");
        writeln!(
            input,
            "{{ {command}\n}} </dev/null >~/{out} 2>~/{err}; echo $?"
        )
        .expect("write to the shell");
        let mut code = String::new();
        self.exit_codes
            .read_line(&mut code)
            .expect("read from the shell");
        let code = code.trim();
        let [out, err] = [out, err].map(|name| {
            let bytes = fs::read(self.home().join(name)).unwrap_or_default();
            String::from_utf8_lossy(&bytes).into_owned()
        });
        if is_as_documented(command, code, &out) {
            Ok(out)
        } else {
            Err(format!("{command}\nexit code: {code}\n{out}{err}"))
        }
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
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
            ("curl -i URL # => 412", "22", "HTTP/1.1 412 Failed", true),
            ("curl -i URL # => 412", "0", "HTTP/1.1 200 OK 412", false),
        ] {
            let found = is_as_documented(command, code, output);
            assert_eq!(found, expected, "{command}: {code} {output}");
        }
    }
}
