//! Generates commands from `grammar.txt`.

use std::collections::BTreeMap;

use torc_e2e::workload::Random;

use super::generate::Command;

pub(super) struct Grammar {
    rules: BTreeMap<&'static str, Vec<&'static str>>,
    /// The number of commands so far, on which stream IDs are based.
    tick: usize,
}

impl Grammar {
    pub(super) fn new() -> Self {
        let mut rules = BTreeMap::<_, Vec<_>>::new();
        let lines = include_str!("grammar.txt").lines();
        for line in lines.filter(|line| !line.is_empty() && !line.starts_with('#')) {
            let (name, alternatives) = line.split_once(" = ").expect("a rule");
            rules
                .entry(name)
                .or_default()
                .extend(alternatives.split(" | "));
        }
        Self { rules, tick: 0 }
    }

    /// Returns whether it generates the command with this name.
    pub(super) fn has(&self, name: &str) -> bool {
        let mut alternatives = self.rules.values().flatten();
        alternatives.any(|it| it.split(' ').next() == Some(name))
    }

    pub(super) fn command(&mut self, random: &mut Random) -> Command {
        self.generate("COMMAND", random)
    }

    pub(super) fn generate(&mut self, rule: &str, random: &mut Random) -> Command {
        let mut command = Command::new();
        self.tick += 1;
        self.expand(rule, random, &mut command);
        command
    }

    fn expand(&self, text: &str, random: &mut Random, command: &mut Command) {
        for (at, part) in text.split('`').enumerate() {
            if at % 2 == 1 {
                command.push(part.to_owned());
                continue;
            }
            for word in part.split_whitespace().filter(|word| *word != "_") {
                match self.rules.get(word) {
                    Some(rule) => self.expand(rule[random.below(rule.len())], random, command),
                    None => command.push(self.literal(word, random)),
                }
            }
        }
    }

    fn literal(&self, word: &str, random: &mut Random) -> String {
        let age = random.below(30);
        let past = (self.tick / 50).saturating_sub(age);
        let word = word.replace("TICK", &(self.tick / 50).to_string());
        let recent = (self.tick / 50).saturating_sub(age % 4);
        let word = word.replace("RECENT", &recent.to_string());
        let word = word.replace("PAST", &past.to_string());
        let Some((start, rest)) = word.split_once('#').filter(|it| !it.1.is_empty()) else {
            return word;
        };
        let digits = rest.bytes().take_while(u8::is_ascii_digit).count();
        let number = random.below(rest[..digits].parse().expect("a number after #"));
        format!("{start}{number}{}", &rest[digits..])
    }
}
