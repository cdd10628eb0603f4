//! SQL dumps: rows of one table, from `INSERT` and `COPY` statements.
//!
//! No SQL is run; table definitions and `SET` statements determine how the rows are read. The scanner recognises
//! strings (`'…'` with `''`, `E'…'` with backslashes, `$tag$…$tag$`), bytes (`'\x…'`, `X'…'`, `b'…'`), quoted names,
//! comments and parentheses. Anything else in a row of the selected table is an error, never a guess. Sources: the
//! PostgreSQL 16 documentation, sections 4.1 and COPY; and CockroachDB 20.2, whose dumps quote text as `'…'`, or as
//! `e'…'` unless it is all printable ASCII, and bytes as `'\x…'`, or as `b'…'` in older dumps.

mod catalog;
mod scan;
mod value;

use std::collections::BTreeSet;
use std::io::BufRead;

use torc_client::bulk::Entry;
use torc_client::plural;

pub(crate) use self::catalog::TableName;
use self::catalog::{Catalog, Column, consume, list, position};
use self::scan::{Backslashes, Scanner, Token};
use self::value::{Cell, Charset, decode_copy_cell};
pub(crate) use self::value::{bytea, hex};
use crate::read::{COLUMNS_MAX, ColumnType, Columns, Dialect, RECORD_BYTES_MAX, Warnings};

pub(crate) struct Statements<R> {
    scanner: Scanner<R>,
    catalog: Catalog,
    columns: Columns,
    dialect: Dialect,
    state: State,
    in_transaction: bool,
    has_rows: bool,
}

#[derive(Clone, Copy)]
enum State {
    Between,
    /// In the rows of an `INSERT`.
    Values(Layout),
    /// In the lines of a `COPY`.
    Copy(Layout),
}

/// Positions and types of the key and the value in a row.
#[derive(Clone, Copy)]
struct Layout {
    columns: usize,
    key: usize,
    key_type: Option<ColumnType>,
    value: usize,
    value_type: Option<ColumnType>,
}

/// Reads a whole dump and returns the tables to import.
pub(crate) fn select_tables(
    input: impl BufRead,
    columns: &Columns,
    dialect: &Dialect,
    warnings: &mut Warnings,
) -> Result<BTreeSet<TableName>, String> {
    let nothing = Dialect {
        tables: Some(BTreeSet::new()),
        ..dialect.clone()
    };
    let mut statements = Statements::new(input, columns.clone(), nothing);
    while statements.statement(warnings)? {}
    if statements.scanner.backslashes == Backslashes::Ambiguous {
        return Err("the dump is ambiguous: its backslashes may be MySQL's escapes; if MySQL wrote it, export the \
                    table as CSV or JSON; to store them as they are, begin the dump with \
                    `SET standard_conforming_strings = on;`"
            .to_owned());
    }
    statements.catalog.select(columns, warnings)
}

impl<R: BufRead> Statements<R> {
    pub(crate) fn new(input: R, columns: Columns, dialect: Dialect) -> Self {
        Self {
            scanner: Scanner::new(input),
            catalog: Catalog::default(),
            columns,
            dialect,
            state: State::Between,
            in_transaction: false,
            has_rows: false,
        }
    }

    /// Returns the next row; it has no value if the column is NULL.
    pub(crate) fn next_entry(&mut self, warnings: &mut Warnings) -> Result<Option<Entry>, String> {
        loop {
            match self.state {
                State::Between => {
                    if !self.statement(warnings)? {
                        return Ok(None);
                    }
                }
                State::Copy(layout) => match self.copy_line()? {
                    None => self.state = State::Between,
                    Some(text) => {
                        let text = self.scanner.charset.decode(text)?;
                        let cells = text.split(|&byte| byte == b'\t').take(layout.columns + 1);
                        let cells: Vec<Cell> = cells.map(decode_copy_cell).collect();
                        drop(text);
                        return layout.entry(&cells, warnings).map(Some);
                    }
                },
                State::Values(layout) => {
                    let cells = self.row()?;
                    match self.token("INSERT")? {
                        Token::Symbol(b',') => {}
                        Token::Symbol(b';') => self.state = State::Between,
                        token if token.is_any(&["on", "returning"]) => {
                            self.skip_statement()?;
                            self.state = State::Between;
                        }
                        _ => return Err("expected `,` or `;` after a row of INSERT".to_owned()),
                    }
                    return layout.entry(&cells, warnings).map(Some);
                }
            }
        }
    }

    fn token(&mut self, within: &str) -> Result<Token, String> {
        self.scanner.token()?.ok_or_else(|| truncated(within))
    }

    fn copy_line(&mut self) -> Result<Option<Vec<u8>>, String> {
        let line = self.scanner.line()?.ok_or_else(|| truncated("COPY"))?;
        if line.len() > 2 && line.trim_ascii() == b"\\." {
            return Err("the end marker of COPY has spaces around it, so the rows may have been altered too".to_owned());
        }
        Ok((line != b"\\.").then_some(line))
    }

    fn skip_statement(&mut self) -> Result<(), String> {
        while self.token("a statement")? != Token::Symbol(b';') {}
        Ok(())
    }

    /// Reads one statement, or up to its rows if they are wanted. Returns false at the end.
    fn statement(&mut self, warnings: &mut Warnings) -> Result<bool, String> {
        let first = match self.scanner.token()? {
            None if self.scanner.open_dumps > 0 => {
                return Err(
                    "the dump is truncated: pg_dump's closing `dump complete` comment is missing"
                        .to_owned(),
                );
            }
            None if self.in_transaction => return Err(truncated("a transaction")),
            None => return Ok(false),
            Some(Token::Symbol(b';')) => return Ok(true),
            Some(Token::Symbol(b'\\')) => return self.psql_command().map(|()| true),
            Some(Token::Symbol(byte)) if byte.is_ascii_control() => {
                return Err("the dump has control characters, such as terminal colour codes, between statements".to_owned());
            }
            Some(first) => first,
        };
        let tokens = self.statement_head(first)?;
        let rest = &mut &tokens[1..];
        match tokens[0].name().unwrap_or_default().as_str() {
            "insert" | "upsert" | "replace" => self.insert(rest)?,
            "copy" => self.copy(rest)?,
            "set" => self.set(rest),
            // SQLite's dumps begin with one.
            "pragma" => self.scanner.backslashes = Backslashes::Standard,
            "use" => self.catalog.database = rest.first().and_then(Token::name).unwrap_or_default(),
            "begin" | "start" => self.in_transaction = true,
            "commit" | "end" => self.in_transaction = false,
            "update" | "delete" | "truncate" | "merge" | "with" if self.has_rows => {
                warnings
                    .add("statements that modify rows, such as UPDATE and DELETE, are not applied");
            }
            _ => self.catalog.declare(&tokens)?,
        }
        Ok(true)
    }

    /// Reads the tokens before the `;`; of an `INSERT`, up to and including `VALUES`.
    fn statement_head(&mut self, first: Token) -> Result<Vec<Token>, String> {
        let is_insert = first.is_any(&["insert", "upsert", "replace"]);
        let may_nest = first.is_any(&["create", "with", "prepare", "explain"]);
        let mut tokens = vec![first];
        let (mut depth, mut blocks, mut size) = (0, 0, 0);
        loop {
            let token = match self.scanner.token()? {
                Some(Token::Symbol(b';')) if depth <= 0 && blocks == 0 => return Ok(tokens),
                Some(token) => token,
                None if tokens[0].is_any(&["commit", "end"]) => return Ok(tokens),
                None => return Err(truncated("a statement")),
            };
            let previous = &tokens[tokens.len() - 1];
            let starts_rows = previous.is("insert") && token.is("into")
                || previous.is("from") && token.is("stdin");
            if starts_rows && !is_insert && !may_nest && !tokens[0].is("copy") {
                let start = tokens[0].name().unwrap_or_default();
                return Err(format!(
                    "a `;` is missing before INSERT or COPY, after `{start:.60}`"
                ));
            }
            // The body of a function may hold statements.
            let opens_body = previous.is("begin")
                && token.is_any(&["atomic", "insert", "update", "delete", "select"]);
            if opens_body || blocks > 0 && token.is("case") {
                blocks += 1;
            } else if blocks > 0 && token.is("end") {
                blocks -= 1;
            }
            depth += token.nesting();
            size += token.size();
            if size > RECORD_BYTES_MAX {
                return Err(format!(
                    "a statement is longer than {RECORD_BYTES_MAX} bytes"
                ));
            }
            let is_last = is_insert && depth == 0 && token.is("values");
            tokens.push(token);
            if is_last {
                return Ok(tokens);
            }
        }
    }

    fn psql_command(&mut self) -> Result<(), String> {
        let line = self.scanner.line()?.unwrap_or_default();
        if let Some(("connect" | "c", target)) = String::from_utf8_lossy(&line).split_once(' ') {
            let name = target
                .split_once("dbname=")
                .map_or(target, |(_, name)| name);
            name.trim_matches([' ', '"', '\''])
                .clone_into(&mut self.catalog.database);
            self.catalog.schema = None;
        }
        Ok(())
    }

    fn set(&mut self, tokens: &[Token]) {
        let words = tokens
            .iter()
            .filter(|token| !token.is_any(&["session", "local", "to"]));
        let mut words = words.filter_map(Token::name);
        let (Some(setting), Some(value)) = (words.next(), words.next()) else {
            return;
        };
        match setting.as_str() {
            "client_encoding" | "names" if !self.dialect.is_decoded => {
                self.scanner.charset = Charset::from_name(&value);
            }
            "standard_conforming_strings" => {
                self.scanner.backslash_escapes = value == "off";
                self.scanner.backslashes = Backslashes::Standard;
            }
            "search_path" => self.catalog.schema = Some(value).filter(|name| !name.is_empty()),
            "database" => self.catalog.database = value,
            _ => {}
        }
    }

    fn insert(&mut self, tokens: &[Token]) -> Result<(), String> {
        let has_values = tokens.last().is_some_and(|last| last.is("values"));
        let into = tokens
            .iter()
            .position(|token| token.is("into"))
            .ok_or("INSERT lacks INTO")?;
        match self.target(&mut &tokens[into + 1..])? {
            Some(layout) if has_values => self.state = State::Values(layout),
            Some(_) => return Err("only INSERT with VALUES is supported".to_owned()),
            None if has_values => self.skip_statement()?,
            None => {}
        }
        Ok(())
    }

    fn copy(&mut self, rest: &mut &[Token]) -> Result<(), String> {
        let layout = self.target(rest)?;
        let is_inline = consume(rest, &["from", "stdin"]);
        match layout {
            Some(layout) if is_inline && rest.is_empty() => {
                self.scanner.line()?;
                self.state = State::Copy(layout);
            }
            Some(_) => {
                return Err(
                    "only COPY FROM stdin without options (text format, not CSV) is supported"
                        .to_owned(),
                );
            }
            None => while is_inline && self.copy_line()?.is_some() {},
        }
        Ok(())
    }

    /// Consumes a table name and its column list. Returns the layout of the rows if they are wanted.
    fn target(&mut self, rest: &mut &[Token]) -> Result<Option<Layout>, String> {
        let name = self
            .catalog
            .name(rest)
            .ok_or("INSERT or COPY lacks a table name")?;
        let table = self.catalog.table(&name)?;
        let declared = &mut table.columns;
        let listed = list(rest)
            .into_iter()
            .filter_map(|item| item.first()?.name());
        let mut columns: Vec<Column> = listed
            .take(COLUMNS_MAX)
            .map(|name| Column {
                kind: position(declared, &name).and_then(|at| declared[at].kind),
                name,
            })
            .collect();
        if declared.is_empty() {
            declared.clone_from(&columns);
        } else if columns.is_empty() && table.is_defined {
            columns.clone_from(declared);
        }
        let is_wanted = match &self.dialect.tables {
            Some(tables) => tables.contains(&name),
            None => self.catalog.belongs_to(&name, &self.columns.table)?,
        };
        if !is_wanted {
            return Ok(None);
        }
        if columns.is_empty() {
            return Err(format!(
                "`{name}` is dumped without column names; dump it with its schema or with --column-inserts"
            ));
        }
        let find = |column: &str| {
            position(&columns, column).ok_or_else(|| format!("`{name}` has no column `{column}`"))
        };
        let (key, value) = (find(&self.columns.key)?, find(&self.columns.value)?);
        self.has_rows = true;
        Ok(Some(Layout {
            columns: columns.len(),
            key,
            key_type: self.dialect.options.key_type.or(columns[key].kind),
            value,
            value_type: self.dialect.options.value_type.or(columns[value].kind),
        }))
    }

    fn row(&mut self) -> Result<Vec<Cell>, String> {
        if self.token("INSERT")? != Token::Symbol(b'(') {
            return Err("a row of INSERT does not begin with `(`".to_owned());
        }
        let (mut cells, mut tokens) = (Vec::new(), Vec::new());
        let (mut depth, mut size) = (0, 0);
        while depth >= 0 {
            let token = self.token("a row")?;
            depth += token.nesting();
            size += token.size();
            if size > RECORD_BYTES_MAX {
                return Err(format!("a row is longer than {RECORD_BYTES_MAX} bytes"));
            }
            if depth < 0 || depth == 0 && token == Token::Symbol(b',') {
                cells.push(self.cell(std::mem::take(&mut tokens))?);
            } else {
                tokens.push(token);
            }
        }
        Ok(cells)
    }

    /// Interprets a literal with an optional `::type` or `:::type`.
    fn cell(&self, tokens: Vec<Token>) -> Result<Cell, String> {
        let is_operand = |token: &Token| match token {
            Token::Symbol(byte) => !b":.,()[]".contains(byte),
            Token::Word(word) => word.starts_with(['+', '-']),
            other => !matches!(other, Token::QuotedName(_)),
        };
        let cast = match &tokens[..] {
            [_] => None,
            [_, Token::Symbol(b':'), rest @ ..] if !rest.iter().any(is_operand) => {
                let name = rest.rsplit(|token| *token == Token::Symbol(b':')).next();
                name.map(|name| self.catalog.column_type(name))
            }
            _ => return Ok(Cell::Expression),
        };
        Ok(match (tokens.into_iter().next(), cast) {
            (Some(Token::Text(text)), None) => Cell::Text(text),
            (Some(Token::Escaped(text)), None) => Cell::Escaped(text),
            (Some(Token::Text(text) | Token::Escaped(text)), Some(ColumnType::Bytea)) => {
                Cell::Bytes(bytea(&text)?)
            }
            (Some(Token::Text(bytes) | Token::Escaped(bytes) | Token::Bytes(bytes)), _) => {
                Cell::Bytes(bytes)
            }
            (Some(Token::Word(word)), _) => match word.to_ascii_lowercase().as_str() {
                "null" => Cell::Null,
                lower if matches!(lower, "true" | "false") || lower.parse::<f64>().is_ok() => {
                    Cell::Bytes(word.into_bytes())
                }
                _ => Cell::Expression,
            },
            _ => Cell::Expression,
        })
    }
}

fn truncated(within: &str) -> String {
    format!("the dump ends within {within}: it is truncated")
}

impl Layout {
    fn entry(&self, cells: &[Cell], warnings: &mut Warnings) -> Result<Entry, String> {
        if cells.len() < self.columns {
            return Err(format!(
                "a row has {}, fewer than its columns",
                plural(cells.len(), "value")
            ));
        }
        if cells.len() > self.columns {
            return Err(format!(
                "a row has more values than its {} columns",
                self.columns
            ));
        }
        let key =
            decode(&cells[self.key], self.key_type, "key", warnings)?.ok_or("the key is NULL")?;
        Ok(
            match decode(&cells[self.value], self.value_type, "value", warnings)? {
                Some(value) => Entry::new(key, value),
                None => Entry {
                    key: key.into(),
                    ..Entry::default()
                },
            },
        )
    }
}

fn decode(
    cell: &Cell,
    kind: Option<ColumnType>,
    what: &str,
    warnings: &mut Warnings,
) -> Result<Option<Vec<u8>>, String> {
    if let Cell::Text(text) | Cell::Escaped(text) = cell {
        warnings.check_utf8(text);
    }
    Ok(Some(match (cell, kind) {
        (Cell::Null, _) => return Ok(None),
        (Cell::Expression, _) => {
            return Err(format!(
                "the {what} is not a literal, and import cannot evaluate expressions"
            ));
        }
        (Cell::Text(text) | Cell::Escaped(text), Some(ColumnType::Bytea)) => bytea(text)?,
        (Cell::Text(text), None) if text.contains(&b'\\') => {
            let decoded = bytea(text).ok();
            if decoded.is_some() {
                warnings.add(format!(
                    "the dump does not declare the type of the {what}: \\x followed by hex digits \
                     is read as bytea, everything else as text; see --{what}-type"
                ));
            }
            decoded
                .filter(|_| text.starts_with(b"\\x"))
                .unwrap_or_else(|| text.clone())
        }
        (Cell::Text(bytes) | Cell::Escaped(bytes) | Cell::Bytes(bytes), _) => bytes.clone(),
    }))
}

#[cfg(test)]
mod tests;
