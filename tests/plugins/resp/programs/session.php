<?php
// One request of the session $argv[1]. It prints the number of visits, and ends the session after the third visit.
session_id($argv[1]);
session_start();

$visits = ($_SESSION["visits"] ?? 0) + 1;
$_SESSION["visits"] = $visits;
if ($visits === 3) {
    session_destroy();
}

echo $visits;
