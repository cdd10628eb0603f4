<?php
// Increments a counter in a locked session, as 25 requests would, and prints the values that it wrote.

require __DIR__ . '/common.php';

$parts = parse_url($url);
$database = (int) ltrim($parts['path'] ?? '', '/');
ini_set('session.save_handler', 'redis');
ini_set('session.save_path', "tcp://{$parts['host']}:{$parts['port']}?database=$database");
ini_set('session.use_cookies', '0');
ini_set('redis.session.locking_enabled', '1');
ini_set('redis.session.lock_expire', '600');
ini_set('redis.session.lock_retries', '-1');
ini_set('redis.session.lock_wait_time', '5000');

echo json_encode(repeat(25, function () use ($name) {
    session_id($name);
    session_start();
    $value = ($_SESSION['count'] ?? 0) + 1;
    // Gives the other processes time to interfere, should the lock let them.
    usleep(2000);
    $_SESSION['count'] = $value;
    session_write_close();
    return $value;
}));
