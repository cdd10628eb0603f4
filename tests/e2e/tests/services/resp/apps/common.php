<?php
// What the PHP programs share. Their first argument is a name for their keys.

// The libraries report some failures of the server only as notices or warnings.
set_error_handler(function (int $level, string $message, string $file, int $line) {
    if (error_reporting() & $level) {
        throw new ErrorException($message, 0, $level, $file, $line);
    }
}, E_ALL & ~E_DEPRECATED & ~E_USER_DEPRECATED);
error_reporting(E_ALL & ~E_DEPRECATED & ~E_USER_DEPRECATED);
ini_set('display_errors', 'stderr');

$url = getenv('TORC_TEST_URL');
$name = $argv[1];

/** Calls $function $count times and returns the results. */
function repeat(int $count, callable $function): array
{
    return array_map(fn () => $function(), range(1, $count));
}
