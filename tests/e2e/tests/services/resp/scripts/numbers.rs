//! Compares the JSON and the numbers of scripts with those of `redis-server`.

use torc_e2e::redis::Client;

use crate::resp::differential::Servers;

/// Texts are built from these.
const PIECES: &str = r#"|Infinity|inf|NaN|nan(1_a)|(|+|-|0|12|0x|0X1.8|p-1|.|e|E+|e999|true|null|tru|[|]|{|}|{"a":|,|:| |"|"a"|\|\n|\u00e9|\ud83d|\ude00|\u1"#;
const DECODE: &str = r"
    local results = {}
    local function decode(text)
      local _, value = pcall(cjson.decode, text)
      results[#results + 1] = text .. ' => ' .. (type(value) == 'number' and ('%.17g'):format(value) or cmsgpack.pack(value))
    end
    for at, second in ipairs(ARGV) do
      for third = 1 + at % STEP, #ARGV, STEP do decode(KEYS[1] .. second .. ARGV[third]) end
      decode('[' .. KEYS[1] .. second .. ']')
      decode('\34' .. KEYS[1] .. second .. '\t\255\34\0x')
    end
    return results";
const CONVERT: &str = "
    local results = {}
    for _, text in ipairs(ARGV) do
      local number = cjson.decode(text)
      local packed = cmsgpack.pack(number)
      local passed = tonumber(redis.call('set', 'n', number) and redis.call('get', 'n'))
      results[#results + 1] = {text, number, packed, tostring(number), select(2, pcall(cjson.encode, number)),
        ('%.17g %.17g %.17g'):format(number, cmsgpack.unpack(packed), passed)}
    end
    return results";

#[test]
fn json_and_numbers_are_as_in_redis() {
    let Some(servers) = Servers::start("") else {
        return;
    };
    let step = std::env::var_os("TORC_LONG").map_or(8, |_| 1);
    let decode = DECODE.replace("STEP", &step.to_string());
    let mut clients = [servers.nodes.client(), Client::connect(servers.redis)];
    let mut compare = |script, key, args: &[&str]| {
        let command = [&["EVAL", script, "1", key], args].concat();
        let [torc, redis] = clients.each_mut().map(|client| client.call(&command));
        assert_eq!(torc.items().len(), redis.items().len());
        for (torc, redis) in torc.items().iter().zip(redis.items()) {
            assert_eq!(torc, redis);
        }
    };
    let pieces: Vec<_> = PIECES.split('|').collect();
    for first in &pieces {
        compare(decode.as_str(), *first, &pieces);
    }
    let edges = "-0 0.1 1.5 -129 4294967296 9007199254740993 9223372036854775808 -9223372036854775808 1e17 1e300 5e-324 \
        2.2250738585072011e-308 123456789012345678901234567890 Infinity -Infinity NaN";
    let times: Vec<_> = (0..1_000)
        .map(|it| (1.7e9 + f64::from(it) / 997.0).to_string())
        .collect();
    let numbers: Vec<_> = edges
        .split(' ')
        .chain(times.iter().map(String::as_str))
        .collect();
    compare(CONVERT, "n", &numbers);
}
