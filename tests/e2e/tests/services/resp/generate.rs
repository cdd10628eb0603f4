//! Random commands with unusual arguments. They avoid only the differences that `docs/reference/redis-commands.md`
//! lists, and expiry times that are near enough for a reply to depend on timing.

use torc_e2e::workload::Random;

pub(super) type Command = Vec<String>;

const KEYS: &[&str] = &["a", "b", "c", "ab", "n", "a b", "k[1]", "é\r\n\0"];
const VALUES: &[&str] = &[
    "",
    "0",
    "1",
    "-1",
    "41",
    "x",
    "hello world",
    "1.5",
    "1e3",
    "007",
    "+5",
    " 5",
    "-0",
    "\r\n\0ü",
    "9223372036854775807",
    "-9223372036854775808",
    "9223372036854775808",
];
const INTEGERS: &[&str] = &[
    "0",
    "1",
    "-1",
    "2",
    "5",
    "-3",
    "100",
    "-100",
    "",
    "x",
    "1.0",
    "+1",
    "01",
    "-0",
    " 1",
    "9223372036854775807",
    "-9223372036854775808",
    "9223372036854775808",
];
/// torc matches the `long double` of Redis on x86, so other targets use only simple values.
const FLOATS: &[&str] = if cfg!(target_arch = "x86_64") {
    &[
        "0.1",
        "0.2",
        "-0.3",
        "1000.1",
        "1e30",
        "-1e30",
        "1e-18",
        "3.0e3",
        ".5",
        "5.",
        "+2",
        "0x1.8p1",
        "1.1e4932",
        "1e4933",
        "1e-5000",
        "0e99999",
        "inf",
        "-Infinity",
        "nan",
        "",
        " 1",
        "1 ",
        "1e",
        "1_0",
        ".",
        "123456789.123456789",
    ]
} else {
    &["0.5", "-2.25", "3.0e3", "inf", "nan", "", "x"]
};
const INVALID_TIMES: &[&str] = &["0", "-1", "x", "", "1.5", "9223372036854775808"];
const PATTERNS: &[&str] = &[
    "*", "a*", "?", "a?", "*b", "[a-c]", "[c-a]*", "[^a]", "[ab", "k\\[1]", "k[1]", "k[[]*", "a\\",
    "", "**a**", "[]", "[^]", "[a\\]b]", "a[ -]b", "é*",
];
/// The digest of `1` in lower and upper case, and a different digest.
const DIGESTS: &[&str] = &["65cd25028f98f158", "65CD25028F98F158", "0000000000000000"];

pub(super) struct Generator {
    pub(super) random: Random,
    /// Whether Redis has the comparisons of version 8.4.
    pub(super) has_comparisons: bool,
    times: u64,
}

impl Generator {
    pub(super) fn new(seed: u64, has_comparisons: bool) -> Self {
        Self {
            random: Random(seed),
            has_comparisons,
            times: 0,
        }
    }

    pub(super) fn pick(&mut self, choices: &[&'static str]) -> &'static str {
        choices[self.random.below(choices.len())]
    }

    pub(super) fn pattern(&mut self) -> &'static str {
        self.pick(PATTERNS)
    }

    /// Expands the placeholders of one of the templates.
    pub(super) fn exact(&mut self, templates: &[&'static str]) -> Command {
        let mut command = Command::new();
        for word in self.pick(templates).split(' ') {
            self.expand(word, &mut command);
        }
        command
    }

    /// Like [`Self::exact`], but sometimes adds or drops an argument.
    pub(super) fn command(&mut self, templates: &[&'static str]) -> Command {
        let mut command = self.exact(templates);
        match self.random.below(30) {
            0 if command.len() > 1 => drop(command.pop()),
            1 => command.push("junk".to_owned()),
            2 => command[0].make_ascii_uppercase(),
            _ => {}
        }
        command
    }

    pub(super) fn read(&mut self) -> Command {
        self.command(&[
            "get K",
            "get K",
            "strlen K",
            "getrange K I I",
            "exists K",
            "type K",
            "ttl K",
            "pttl K",
            "expiretime K",
            "pexpiretime K",
            "mget K K K",
            "mget K",
            "exists K K K",
            "getex K",
        ])
    }

    pub(super) fn write(&mut self) -> Command {
        if self.has_comparisons && self.random.below(8) == 0 {
            return self.command(&[
                "set K V OPTIONS COMPARISON",
                "set K V COMPARISON get",
                "delex K",
                "delex K COMPARISON",
                "delex K nx V",
                "delex K ifdeq xyz",
                "set K V ifdne xyz",
                "digest K",
                "set K V COMPARISON COMPARISON",
                "set K 1",
            ]);
        }
        self.command(&[
            "set K V",
            "set K V",
            "set K V OPTIONS",
            "set K V OPTIONS",
            "set K V OPTIONS OPTIONS",
            "setnx K V",
            "setex K SECONDS V",
            "psetex K MILLIS V",
            "getset K V",
            "getdel K",
            "getex K EXPIRY",
            "getex K EXPIRY EXPIRY",
            "mset K V",
            "mset K V K V K V",
            "msetnx K V",
            "msetnx K V K V",
            "append K V",
            "incr K",
            "decr K",
            "incrby K I",
            "decrby K I",
            "incrbyfloat K F",
            "incrbyfloat n F",
            "del K",
            "del K K K",
            "unlink K",
            "rename K K",
            "renamenx K K",
            "persist K",
            "expire K SECONDS",
            "expire K SECONDS FLAGS",
            "pexpire K MILLIS FLAGS",
            "expireat K AT_SECONDS FLAGS",
            "pexpireat K AT_MILLIS FLAGS",
            "expire K 9223372036854775807",
            "pexpireat K 1",
            "getex K exat 1",
        ])
    }

    fn expand(&mut self, word: &'static str, command: &mut Command) {
        let expansion = match word {
            "OPTIONS" => self.pick(&["nx", "XX", "get", "EXPIRY", "EXPIRY", "nx get", "xx EXPIRY"]),
            "EXPIRY" => self.pick(&[
                "ex SECONDS",
                "PX MILLIS",
                "exat AT_SECONDS",
                "pxat AT_MILLIS",
                "keepttl",
                "persist",
            ]),
            "COMPARISON" => self.pick(&["ifeq V", "IFNE V", "ifeq 1", "ifdeq D", "ifdne D"]),
            "FLAGS" => self.pick(&[
                "nx", "xx", "GT", "lt", "xx gt", "xx lt", "nx gt", "gt lt", "no",
            ]),
            _ => return command.push(self.argument(word)),
        };
        for word in expansion.split(' ') {
            self.expand(word, command);
        }
    }

    fn argument(&mut self, word: &'static str) -> String {
        // TTLs differ by at least 1,000 s, so that their order does not depend on timing.
        self.times += 1;
        let seconds = (self.times * 7_919 % 1_000_003 + 1) * 1_000;
        let at_millis = 4_000_000_000_000 + 300 * self.random.below(8) as u64;
        let choices = match word {
            "SECONDS" | "MILLIS" | "AT_SECONDS" | "AT_MILLIS" if self.random.below(6) == 0 => {
                INVALID_TIMES
            }
            "SECONDS" => return seconds.to_string(),
            "MILLIS" => return (seconds * 1_000).to_string(),
            "AT_SECONDS" => return (at_millis / 1_000).to_string(),
            "AT_MILLIS" => return at_millis.to_string(),
            "V" if self.random.below(40) == 0 => return "v".repeat(self.random.below(40_000)),
            "V" => VALUES,
            "K" => KEYS,
            "I" => INTEGERS,
            "F" => FLOATS,
            "D" => DIGESTS,
            "P" => PATTERNS,
            literal => return literal.to_owned(),
        };
        self.pick(choices).to_owned()
    }
}
