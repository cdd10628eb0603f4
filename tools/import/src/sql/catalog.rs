//! The tables that a dump declares or fills, and the choice of those to import.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use super::scan::Token;
use crate::read::{ColumnType, Columns, Warnings};

const TABLES_MAX: usize = 100_000;
/// Maximum depth of partitioning that is followed; this also ends a cycle.
const DEPTH_MAX: usize = 32;
/// Words that start a table constraint rather than a column.
const CONSTRAINTS: [&str; 5] = ["constraint", "primary", "unique", "check", "foreign"];
/// Words that start a constraint or an index, but are also valid column names.
const INDEXES: [&str; 4] = ["index", "inverted", "family", "exclude"];

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct TableName {
    /// Empty if the dump does not name it.
    database: String,
    schema: String,
    table: String,
}

impl fmt::Display for TableName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.database.is_empty() {
            write!(f, "{}.", self.database)?;
        }
        write!(f, "{}.{}", self.schema, self.table)
    }
}

impl TableName {
    /// Returns whether a user's `table`, `schema.table`, `database.table` or `database.schema.table` names it.
    fn matches(&self, wanted: &str, equal: fn(&str, &str) -> bool) -> bool {
        let Self {
            database,
            schema,
            table,
        } = self;
        let qualified = format!("{schema}.{table}");
        let wanted = wanted.replace('"', "");
        equal(&wanted, table)
            || equal(&wanted, &qualified)
            || wanted.split_once('.').is_some_and(|(first, rest)| {
                let in_database = equal(first, database);
                (in_database || database.is_empty()) && equal(rest, &qualified)
                    || in_database && schema == "public" && equal(rest, table)
            })
    }
}

#[derive(Clone)]
pub(super) struct Column {
    pub(super) name: String,
    /// `None` if only the literals determine the type.
    pub(super) kind: Option<ColumnType>,
}

#[derive(Default)]
pub(super) struct Table {
    pub(super) columns: Vec<Column>,
    /// Whether the columns come from `CREATE TABLE`, and so are complete and in order.
    pub(super) is_defined: bool,
    /// The table of which this is a partition or an inheriting child.
    parent: Option<TableName>,
}

#[derive(Default)]
pub(crate) struct Catalog {
    tables: BTreeMap<TableName, Table>,
    binary_domains: BTreeSet<String>,
    /// Defaults for unqualified names.
    pub(super) database: String,
    pub(super) schema: Option<String>,
}

impl Catalog {
    /// Consumes a table name, with the keywords that may precede it.
    pub(super) fn name(&self, tokens: &mut &[Token]) -> Option<TableName> {
        for words in [&["if", "not", "exists"][..], &["if", "exists"], &["only"]] {
            consume(tokens, words);
        }
        let mut parts = qualified_name(tokens);
        let table = parts.pop()?;
        let schema = parts.pop().or_else(|| self.schema.clone());
        Some(TableName {
            database: parts.pop().unwrap_or_else(|| self.database.clone()),
            schema: schema.unwrap_or_else(|| "public".to_owned()),
            table,
        })
    }

    pub(super) fn table(&mut self, name: &TableName) -> Result<&mut Table, String> {
        if self.tables.len() > TABLES_MAX {
            return Err(format!("the dump has more than {TABLES_MAX} tables"));
        }
        Ok(self.tables.entry(name.clone()).or_default())
    }

    /// Records what a `CREATE TABLE`, `CREATE DOMAIN` or `ATTACH PARTITION` declares.
    pub(super) fn declare(&mut self, mut tokens: &[Token]) -> Result<(), String> {
        let rest = &mut tokens;
        if consume(rest, &["create", "table"]) || consume(rest, &["create", "unlogged", "table"]) {
            if let Some(name) = self.name(rest) {
                *self.table(&name)? = self.definition(rest);
            }
        } else if consume(rest, &["create", "domain"]) {
            let name = qualified_name(rest).pop();
            consume(rest, &["as"]);
            if self.column_type(rest) == ColumnType::Bytea {
                self.binary_domains.extend(name);
            }
        } else if consume(rest, &["alter", "table"])
            && let Some(parent) = self.name(rest)
            && consume(rest, &["attach", "partition"])
            && let Some(child) = self.name(rest)
        {
            self.table(&parent)?;
            self.table(&child)?.parent = Some(parent);
        }
        Ok(())
    }

    fn definition(&self, rest: &mut &[Token]) -> Table {
        let mut parent = None;
        if consume(rest, &["partition", "of"]) {
            parent = self.name(rest);
        }
        let definitions = list(rest);
        let mut parents: Vec<TableName> = parent.into_iter().collect();
        if consume(rest, &["inherits"]) {
            parents.extend(list(rest).iter_mut().filter_map(|item| self.name(item)));
        }
        parents.retain(|name| self.tables.contains_key(name));
        let inherited = parents
            .iter()
            .flat_map(|name| self.tables[name].columns.clone());
        let own = definitions.into_iter().filter_map(|item| self.column(item));
        let mut seen = BTreeSet::new();
        Table {
            columns: inherited
                .chain(own)
                .filter(|column| seen.insert(column.name.clone()))
                .collect(),
            is_defined: true,
            parent: parents.first().cloned(),
        }
    }

    fn column(&self, definition: &[Token]) -> Option<Column> {
        let (first, rest) = definition.split_first()?;
        // An index lists column names, where a type such as varchar(10) lists numbers.
        let lists_columns = rest.windows(2).take(3).any(|pair| {
            pair[0] == Token::Symbol(b'(')
                && pair[1]
                    .name()
                    .is_some_and(|name| name.parse::<u32>().is_err())
        });
        if first.is_any(&CONSTRAINTS) || first.is_any(&INDEXES) && lists_columns {
            return None;
        }
        Some(Column {
            name: first.name()?,
            // CockroachDB's literals show their own type: text with a backslash is always written as e'...'.
            kind: (!rest.first().is_some_and(|kind| kind.is("string")))
                .then(|| self.column_type(rest)),
        })
    }

    pub(super) fn column_type(&self, mut tokens: &[Token]) -> ColumnType {
        let name = qualified_name(&mut tokens).pop().unwrap_or_default();
        let is_binary = matches!(name.as_str(), "bytea" | "bytes" | "blob")
            || self.binary_domains.contains(&name);
        if is_binary && tokens.first() != Some(&Token::Symbol(b'[')) {
            ColumnType::Bytea
        } else {
            ColumnType::Text
        }
    }

    /// Returns the table itself, then the tables of which it is a partition.
    fn ancestors<'a>(&'a self, name: &'a TableName) -> impl Iterator<Item = &'a TableName> {
        std::iter::successors(Some(name), |name| self.tables.get(name)?.parent.as_ref())
            .take(DEPTH_MAX)
    }

    /// Returns whether `name` is the table that `wanted` names, or one of its partitions.
    pub(super) fn belongs_to(&self, name: &TableName, wanted: &str) -> Result<bool, String> {
        let found = self.find(wanted)?;
        Ok(self.ancestors(name).any(|name| Some(name) == found))
    }

    fn find(&self, wanted: &str) -> Result<Option<&TableName>, String> {
        let exact: fn(&str, &str) -> bool = |a, b| a == b;
        for equal in [exact, str::eq_ignore_ascii_case] {
            let found: Vec<_> = self
                .tables
                .keys()
                .filter(|name| name.matches(wanted, equal))
                .collect();
            match found[..] {
                [] => {}
                [only] => return Ok(Some(only)),
                _ => {
                    return Err(format!(
                        "the table name `{wanted}` is ambiguous; choose one with --table: {}",
                        join(found)
                    ));
                }
            }
        }
        Ok(None)
    }

    /// Returns the tables to import, with their partitions. `columns.table` is a comma-separated
    /// list, or empty to detect the table.
    pub(crate) fn select(
        &self,
        columns: &Columns,
        warnings: &mut Warnings,
    ) -> Result<BTreeSet<TableName>, String> {
        if self.tables.is_empty() {
            return Err("the dump holds no records: it has no COPY or INSERT statement".to_owned());
        }
        let mut roots = Vec::new();
        for wanted in columns.table.split_terminator(',') {
            roots.push(self.find(wanted.trim())?.ok_or_else(|| {
                format!(
                    "the dump has no table `{wanted}`; choose one with --table: {}",
                    join(self.tables.keys())
                )
            })?);
        }
        if roots.is_empty() {
            roots.push(self.detect(columns, warnings)?);
        }
        let is_selected =
            |name: &&TableName| self.ancestors(name).any(|name| roots.contains(&name));
        Ok(self.tables.keys().filter(is_selected).cloned().collect())
    }

    fn detect(&self, columns: &Columns, warnings: &mut Warnings) -> Result<&TableName, String> {
        let Columns { key, value, .. } = columns;
        let fits = |name: &&TableName| {
            let columns = &self.tables[*name].columns;
            position(columns, key).is_some() && position(columns, value).is_some()
        };
        let fitting = self.tables.keys().filter(fits);
        let candidates: Vec<_> = fitting
            .filter(|name| !self.ancestors(name).skip(1).any(|parent| fits(&parent)))
            .collect();
        // Scripts rely on `kv` as the default of --table.
        let (defaults, others): (Vec<&TableName>, Vec<_>) = candidates
            .iter()
            .copied()
            .partition(|name| name.table.eq_ignore_ascii_case("kv"));
        match (&candidates[..], &defaults[..]) {
            ([only], _) => Ok(only),
            (_, [default]) => {
                warnings.add(format!(
                    "reading the table {default}; --table selects another: {}",
                    join(others)
                ));
                Ok(default)
            }
            ([], _) => Err(format!(
                "no table declares the columns `{key}` and `{value}` (tables: {}); pass \
                 --key-column and --value-column, or dump with the schema or --column-inserts",
                join(self.tables.keys())
            )),
            _ => Err(format!(
                "several tables have the columns `{key}` and `{value}`; choose with --table: {}",
                join(candidates)
            )),
        }
    }
}

/// Finds a column, ignoring case unless one matches exactly.
pub(super) fn position(columns: &[Column], name: &str) -> Option<usize> {
    let exact = columns.iter().position(|column| column.name == name);
    exact.or_else(|| {
        columns
            .iter()
            .position(|column| column.name.eq_ignore_ascii_case(name))
    })
}

fn join<'a>(names: impl IntoIterator<Item = &'a TableName>) -> String {
    let mut names = names.into_iter().map(ToString::to_string);
    let mut shown: Vec<String> = names.by_ref().take(30).collect();
    shown.extend(names.next().map(|_| "...".to_owned()));
    shown.join(", ")
}

/// Consumes these keywords if they come next.
pub(super) fn consume(tokens: &mut &[Token], words: &[&str]) -> bool {
    let found =
        tokens.len() >= words.len() && tokens.iter().zip(words).all(|(token, word)| token.is(word));
    if found {
        *tokens = &tokens[words.len()..];
    }
    found
}

fn qualified_name(tokens: &mut &[Token]) -> Vec<String> {
    let mut parts = Vec::new();
    while let Some(part) = tokens.first().and_then(Token::name) {
        parts.push(part);
        *tokens = &tokens[1..];
        match *tokens {
            [Token::Symbol(b'.'), rest @ ..] => *tokens = rest,
            _ => break,
        }
    }
    parts
}

/// Consumes a parenthesised list if one comes next, and returns its items.
pub(super) fn list<'a>(tokens: &mut &'a [Token]) -> Vec<&'a [Token]> {
    let mut items = Vec::new();
    let [Token::Symbol(b'('), rest @ ..] = *tokens else {
        return items;
    };
    let (mut start, mut depth) = (0, 0);
    for (at, token) in rest.iter().enumerate() {
        if depth == 0 && matches!(token, Token::Symbol(b',' | b')')) {
            items.push(&rest[start..at]);
            start = at + 1;
        }
        depth += token.nesting();
        if depth < 0 {
            break;
        }
    }
    *tokens = &rest[start..];
    items
}
