<?php
// Runs the commands in a JSON file with the ordinary methods of phpredis, and prints the message of the exception.

require __DIR__ . '/common.php';

ini_set('memory_limit', '1G');
$address = parse_url($url);
$redis = new Redis();
$redis->connect($address['host'], $address['port']);
try {
    foreach (json_decode(file_get_contents($argv[1]), true) as $arguments) {
        $method = array_shift($arguments);
        $redis->$method(...$arguments);
    }
    echo json_encode(null);
} catch (RedisException $error) {
    echo json_encode($error->getMessage());
}
