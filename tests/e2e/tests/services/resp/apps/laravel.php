<?php
// Runs the scenario that the second argument names with Laravel's components, and prints what it observed.

require __DIR__ . '/common.php';
require 'Illuminate/Cache/autoload.php';
require 'Illuminate/Container/autoload.php';
require 'Illuminate/Redis/autoload.php';

use Illuminate\Cache\{RateLimiter, RedisStore, Repository};
use Illuminate\Container\Container;
use Illuminate\Redis\RedisManager;

$redis = new RedisManager(new Container(), 'phpredis', ['default' => ['url' => $url]]);
$cache = new Repository(new RedisStore($redis, $name));
$seen = [];

switch ($argv[2]) {
    case 'cache':
        $cache->put('user', ['name' => 'Ada'], 600);
        $seen['get'] = $cache->get('user');
        $seen['add'] = [$cache->add('hits', 1, 600), $cache->add('hits', 9, 600)];
        $seen['increment'] = $cache->increment('hits', 2);
        $cache->putMany(['a' => 'x', 'b' => 'y'], 600);
        $seen['many'] = $cache->many(['a', 'b', 'c']);
        foreach (['first', 'second'] as $value) {
            $seen['remember'][] = $cache->remember('computed', 600, fn () => $value);
        }
        $seen['forget'] = [$cache->forget('user'), $cache->get('user')];
        $cache->tags('warm')->put('color', 'red', 600);
        $cache->tags('cold')->put('color', 'blue', 600);
        $before = $cache->tags('warm')->get('color');
        $cache->tags('warm')->flush();
        $seen['tags'] = [$before, $cache->tags('warm')->get('color'), $cache->tags('cold')->get('color')];
        break;
    case 'lock':
        $seen = repeat(25, fn () => $cache->lock('mutex', 600)->block(60, function () use ($cache) {
            $value = $cache->get('count', 0) + 1;
            usleep(2000);
            $cache->put('count', $value, 600);
            return $value;
        }));
        break;
    case 'limiter':
        $limiter = new RateLimiter($cache);
        $seen['attempts'] = repeat(5, fn () => $limiter->attempt('login', 3, fn () => true, 3600));
        $seen['remaining'] = $limiter->remaining('login', 3);
        $limiter->clear('login');
        $seen['cleared'] = $limiter->remaining('login', 3);
        break;
    case 'throttle':
        // Unlike RateLimiter, this checks and counts in one script, so it is exact under concurrency.
        $throttle = $redis->throttle($name)->allow(15)->every(3600)->block(0);
        $seen = array_sum(repeat(10, fn () => $throttle->then(fn () => 1, fn () => 0)));
        break;
}
echo json_encode($seen);
