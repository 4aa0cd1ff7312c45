<?php
// Lists the request's headers as a script sees them.
header('X-Handler: php');
foreach ($_SERVER as $variable => $value) {
    if (str_starts_with($variable, 'HTTP_')) {
        echo strtolower(strtr(substr($variable, 5), '_', '-')), ": $value\n";
    }
}
