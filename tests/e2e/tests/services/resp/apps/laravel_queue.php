<?php
// Uses Laravel's queue beside a cache in another database, and prints what it observed.

require __DIR__ . '/common.php';
require 'Illuminate/Cache/autoload.php';
require 'Illuminate/Queue/autoload.php';
require_once 'Illuminate/Redis/autoload.php';

use Illuminate\Cache\{RedisStore, Repository};
use Illuminate\Container\Container;
use Illuminate\Queue\RedisQueue;
use Illuminate\Redis\RedisManager;

function connect(int $database): RedisManager
{
    $address = parse_url($GLOBALS['url']);
    $settings = ['host' => $address['host'], 'port' => $address['port'], 'database' => $database];
    return new RedisManager(new Container(), 'phpredis', ['default' => $settings]);
}

function queue(string $label): RedisQueue
{
    $queue = new RedisQueue(connect(0), "{$GLOBALS['name']}-$label");
    $queue->setContainer(new Container());
    return $queue;
}

/** Returns the error code of the exception that $function throws. */
function error_code(callable $function): ?string
{
    try {
        $function();
        return null;
    } catch (RedisException $error) {
        return strtok($error->getMessage(), ' ');
    }
}

$cache = new Repository(new RedisStore(connect(9), $name));
queue('kept')->push('Job');
$cache->put('page', 'text', 600);
$cache->flush();
$seen['after clearing the cache'] = [queue('kept')->size(), $cache->get('page')];

$large = str_repeat('x', 1_100_000);
$seen['large job'] = error_code(fn () => queue('large')->push('Job', $large));
$seen['bulk with a large job'] = error_code(fn () => queue('large')->bulk(['Job', 'Job'], $large));

$error = error_code(fn () => $cache->putMany(['a' => $large, 'b' => 'small'], 600));
$seen['after a refused transaction'] = [$error, $cache->add('b', 'x', 600), $cache->add('b', 'y', 600)];

queue('bulk')->bulk(array_fill(0, 20_001, 'Job'));
$seen['bulk'] = queue('bulk')->size();

$due = queue('due');
repeat(1_400, fn () => $due->later(-10, 'Job', str_repeat('x', 50_000)));
$seen['due jobs'] = [$due->pop() !== null, $due->size()];
echo json_encode($seen);
