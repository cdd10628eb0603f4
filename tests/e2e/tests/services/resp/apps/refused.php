<?php
// Runs a transaction that torc refuses, in both modes of phpredis, and prints the codes of the exceptions.
// Arguments: the database, the command, and the length of its value.

require __DIR__ . '/common.php';

[, $database, $command, $length] = $argv;
$address = parse_url($url);

function code(callable $function): string
{
    try {
        return 'returned ' . get_debug_type($function());
    } catch (RedisException $error) {
        return strtok($error->getMessage(), ' ');
    }
}

foreach ([false, true] as $is_pipelined) {
    $redis = new Redis();
    $redis->connect($address['host'], $address['port']);
    $redis->select((int) $database);
    echo code(function () use ($redis, $is_pipelined, $command, $length) {
        $transaction = ($is_pipelined ? $redis->pipeline() : $redis)->multi();
        $result = $transaction->get('other')->$command('new', str_repeat('x', (int) $length))->exec();
        return $is_pipelined ? $result->ping()->exec() : $result;
    }), ' ';
    // A later call either fails, or runs in the right database.
    $call = fn () => $redis->get('database') === $database ?: throw new Exception('a wrong reply');
    $works = fn () => code($call) === 'returned bool';
    echo $works() ? 'usable' : 'fails';
    if (!$is_pipelined && $database === '0') {
        for ($end = time() + 30; !$works() && time() < $end;) {
            usleep(100_000);
        }
        echo $works() ? ' usable' : ' fails';
    }
    echo "\n";
}
