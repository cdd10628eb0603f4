<?php
// Runs the scenario that the second argument names with Symfony's components, and prints what it observed.

require __DIR__ . '/common.php';
require 'Symfony/Component/Cache/autoload.php';
require 'Symfony/Component/Lock/autoload.php';

use Symfony\Component\Cache\Adapter\{RedisAdapter, RedisTagAwareAdapter};
use Symfony\Component\Lock\LockFactory;
use Symfony\Component\Lock\Store\RedisStore;

function contents($cache): array
{
    return array_map(fn ($item) => $item->get(), iterator_to_array($cache->getItems(['a', 'b', 'c'])));
}

$redis = RedisAdapter::createConnection($url);
$cache = new RedisAdapter($redis, $name, 600);
$locks = new LockFactory(new RedisStore($redis));
$seen = [];

switch ($argv[2]) {
    case 'cache':
        foreach (['first', 'second'] as $value) {
            // A beta of 0 turns off the random early expiry.
            $seen['computed'][] = $cache->get('computed', fn () => $value, 0);
        }
        $cache->saveDeferred($cache->getItem('a')->set([1]));
        $cache->saveDeferred($cache->getItem('b')->set([2]));
        $cache->commit();
        $seen['saved'] = contents($cache);
        $cache->deleteItem('a');
        $seen['deleted'] = contents($cache);
        $cache->clear();
        $seen['cleared'] = contents($cache);
        break;
    case 'tags':
        $cache = new RedisTagAwareAdapter($redis, $name, 600);
        foreach (['a' => ['red'], 'b' => ['red', 'blue'], 'c' => ['blue']] as $key => $tags) {
            $cache->save($cache->getItem($key)->set(strtoupper($key))->tag($tags));
        }
        $seen['saved'] = contents($cache);
        $cache->invalidateTags(['red']);
        $seen['invalidated'] = contents($cache);
        $cache->deleteItem('c');
        $seen['deleted'] = contents($cache);
        break;
    case 'lock':
        $seen = repeat(25, function () use ($cache, $locks, $name) {
            $lock = $locks->createLock($name, 600);
            $lock->acquire(true);
            $item = $cache->getItem('count');
            usleep(2000);
            $cache->save($item->set(($item->get() ?? 0) + 1));
            $lock->release();
            return $item->get();
        });
        break;
    case 'shared':
        [$first, $second, $writer] = repeat(3, fn () => $locks->createLock($name, 600));
        $seen['readers'] = [$first->acquireRead(), $second->acquireRead()];
        $seen['writer among readers'] = $writer->acquire();
        $first->release();
        $second->release();
        $seen['writer alone'] = $writer->acquire();
        $writer->refresh(1200);
        $seen['refreshed'] = $writer->isAcquired();
        $seen['reader beside writer'] = $first->acquireRead();
        $writer->release();
        break;
}
echo json_encode($seen);
