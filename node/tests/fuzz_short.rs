//! Short runs of this crate's fuzz targets (`make fuzz` does the long ones): the same checks, on mutations of valid
//! inputs.
// `pub` is for the fuzz targets, which share these files.
#![allow(missing_docs, unreachable_pub)]

#[path = "../../tests/fuzz/src/collections.rs"]
mod collections;
#[path = "../../tests/fuzz/src/edits.rs"]
mod edits;
#[path = "../../tests/fuzz/src/fetch.rs"]
mod fetch;
#[path = "../../tests/fuzz/src/frames.rs"]
mod frames;
#[path = "../../tests/fuzz/src/gossip.rs"]
mod gossip;
#[path = "../../shell/src/transport/gossip/message.rs"]
mod gossip_message;
#[path = "../../client/src/fetch/items.rs"]
mod items;
#[path = "../../resp/src/request.rs"]
mod request;
#[path = "../../tests/fuzz/src/resp.rs"]
mod resp;
#[path = "../../tests/fuzz/src/scripts.rs"]
mod scripts;
#[path = "../../shell/src/transport/segments.rs"]
mod segments;
#[path = "../../tests/fuzz/src/node.rs"]
mod targets;
#[path = "../../tests/fuzz/src/transaction.rs"]
mod transaction;

use torc_client::bulk::{EntryValue, Expiry};
use torc_client::content_type;
use torc_node::config::{
    Durability, Settings, SettingsError, Start, format_duration, format_size, parse_config,
};
use torc_node::http::path::{KeyPathError, parse_key_path};
use torc_node::http::syntax;

/// Not part of `make check`.
mod aside {
    use super::*;

    #[test]
    fn any_path_is_a_key_or_refused() {
        let longest = format!("/kv/{}/{}", "b".repeat(64), "%61".repeat(1_024));
        let seeds = [
            include_bytes!("../../tests/fuzz/seeds/key_path/segments").to_vec(),
            include_bytes!("../../tests/fuzz/seeds/key_path/escapes").to_vec(),
            b"/kv/default/a".to_vec(),
            longest.into_bytes(),
        ];
        edits::feed(&seeds, targets::key_path);
    }

    #[test]
    fn any_transaction_is_split_or_refused() {
        let seed = include_bytes!("../../tests/fuzz/seeds/transaction_body/user.json");
        let ops = syntax::split_transaction(seed, 3).expect("a valid body");
        let mut ops = ops.expect("three operations").into_iter();
        assert!(ops.all(|op| syntax::parse_line(op).is_ok()));
        edits::feed(&[seed.to_vec()], transaction::body);
    }

    #[test]
    fn any_fetch_line_is_parsed_or_refused() {
        let seed = include_bytes!("../../tests/fuzz/seeds/fetch_line/listed.json");
        assert!(syntax::parse_fetch_line(seed).is_some());
        assert!(syntax::parse_fetch_line(br#"["k",null,"1-1-1"]"#).is_none());
        edits::feed(&[seed.to_vec()], fetch::line);
    }

    #[test]
    fn any_fetch_response_is_whole_or_refused() {
        let seed = include_bytes!("../../tests/fuzz/seeds/fetch_response/two");
        assert!(items::decode(seed[1..].to_vec().into(), 2).is_some());
        edits::feed(&[seed.to_vec()], fetch::response);
    }

    #[test]
    fn any_compressed_frame_is_refused_or_has_its_length() {
        let seeds = [frames::example(b""), frames::example(&b"value".repeat(99))];
        edits::feed(&seeds, frames::compressed);
    }

    #[test]
    fn any_gossip_message_is_refused_or_encodes_again() {
        edits::feed(&gossip::examples(), gossip::message);
    }

    #[test]
    fn resp_requests_parse_alike_in_any_pieces() {
        let seeds = [
            include_bytes!("../../tests/fuzz/seeds/resp_request/arrays").to_vec(),
            include_bytes!("../../tests/fuzz/seeds/resp_request/inline").to_vec(),
            include_bytes!("../../tests/fuzz/seeds/resp_request/oversized").to_vec(),
        ];
        edits::feed(&seeds, resp::request);
    }

    #[test]
    fn resp_patterns_and_floats_keep_their_laws() {
        let seeds = [
            include_bytes!("../../tests/fuzz/seeds/resp_arguments/pattern").to_vec(),
            include_bytes!("../../tests/fuzz/seeds/resp_arguments/floats").to_vec(),
        ];
        edits::feed(&seeds, resp::arguments);
    }

    #[test]
    fn collection_is_stored_or_refused() {
        let seeds = [
            include_bytes!("../../tests/fuzz/seeds/redis_stored/zset").to_vec(),
            include_bytes!("../../tests/fuzz/seeds/redis_stored/stream").to_vec(),
            include_bytes!("../../tests/fuzz/seeds/redis_stored/groups").to_vec(),
            include_bytes!("../../tests/fuzz/seeds/redis_stored/head").to_vec(),
            include_bytes!("../../tests/fuzz/seeds/redis_stored/groups-head").to_vec(),
        ];
        edits::feed(&seeds, collections::stored);
    }

    #[test]
    fn any_command_keeps_a_collection_whole() {
        let seeds = [
            include_bytes!("../../tests/fuzz/seeds/redis_commands/list").to_vec(),
            include_bytes!("../../tests/fuzz/seeds/redis_commands/members").to_vec(),
            include_bytes!("../../tests/fuzz/seeds/redis_commands/stream").to_vec(),
            include_bytes!("../../tests/fuzz/seeds/redis_commands/groups").to_vec(),
        ];
        edits::feed(&seeds, collections::commands);
    }

    #[test]
    fn script_libraries_take_any_input() {
        let seeds = [
            include_bytes!("../../tests/fuzz/seeds/redis_libraries/json").to_vec(),
            include_bytes!("../../tests/fuzz/seeds/redis_libraries/msgpack").to_vec(),
        ];
        edits::feed(&seeds, collections::libraries);
    }

    #[test]
    fn any_script_leaves_the_interpreter_intact() {
        let seeds = [
            include_bytes!("../../tests/fuzz/seeds/redis_scripts/calls").to_vec(),
            include_bytes!("../../tests/fuzz/seeds/redis_scripts/control").to_vec(),
            include_bytes!("../../tests/fuzz/seeds/redis_scripts/tables").to_vec(),
            include_bytes!("../../tests/fuzz/seeds/redis_scripts/strings").to_vec(),
            include_bytes!("../../tests/fuzz/seeds/redis_scripts/metatables").to_vec(),
            include_bytes!("../../tests/fuzz/seeds/redis_scripts/commands").to_vec(),
            include_bytes!("../../tests/fuzz/seeds/redis_scripts/recursion").to_vec(),
        ];
        edits::feed(&seeds, scripts::run);
    }

    #[test]
    fn config_parses_or_gives_one_line_error() {
        let seeds = [
            include_bytes!("../../tests/fuzz/seeds/config_file/top.toml").to_vec(),
            include_bytes!("../../tests/fuzz/seeds/config_file/sections.toml").to_vec(),
            include_bytes!("../../tests/fuzz/seeds/config_file/addresses.toml").to_vec(),
            include_bytes!("../../tests/fuzz/seeds/config_file/pairs.toml").to_vec(),
            include_bytes!("../../tests/fuzz/seeds/config_file/spellings.toml").to_vec(),
        ];
        // The last seed is deliberately invalid. Mutating only invalid seeds would never yield a valid input.
        for seed in &seeds[..4] {
            let parsed = parse_config(std::str::from_utf8(seed).expect("a text"));
            assert!(parsed.is_ok(), "{parsed:?}");
        }
        edits::feed(&seeds, targets::config_file);
    }
}
