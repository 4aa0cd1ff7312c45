#Requires -Version 5.1
#Requires -PSEdition Desktop
<#
.SYNOPSIS
Tests the registered provider with the Windows tools, and records their output.

.DESCRIPTION
register.ps1 runs this, and explains the parameters. All keys and certificates that it makes have
names that begin with hsm-ksp-check, and are deleted at the end.
#>
[CmdletBinding()]
param(
    [string] $Report = 'hsm-ksp-report.txt',
    [switch] $Iis,
    [switch] $CertificateAuthority
)
Set-StrictMode -Version Latest
$ErrorActionPreference = 'Stop'

$Provider = 'hsm-proxy Key Storage Provider'
$Prefix = 'hsm-ksp-check-' + [guid]::NewGuid().ToString('N').Substring(0, 8)
$Report = $ExecutionContext.SessionState.Path.GetUnresolvedProviderPathFromPSPath($Report)
$Work = (New-Item (Join-Path ([IO.Path]::GetTempPath()) $Prefix) -ItemType Directory).FullName
$Began = Get-Date
$Results = [ordered]@{}
$Keys = [Collections.Generic.List[string]]::new()

function Write-Report([string] $Text) {
    Add-Content -LiteralPath $Report -Value $Text -Encoding UTF8
}

# Runs a program and returns its output. Throws if the program fails.
function Invoke-Program([string] $Program, [string[]] $Arguments) {
    Write-Report "> $Program $Arguments"
    $path = (Get-Command $Program -CommandType Application | Select-Object -First 1).Source
    # Windows PowerShell turns each line on standard error into an error.
    $ErrorActionPreference = 'Continue'
    $printed = & $path @Arguments 2>&1 | Out-String
    Write-Report $printed
    if ($LASTEXITCODE -ne 0) { throw ('{0} ended with 0x{1:x8}' -f $Program, $LASTEXITCODE) }
    $printed
}

function Invoke-Check([string] $Name, [scriptblock] $Check, [string] $SkipBecause) {
    Write-Report "`n== $Name"
    $Results[$Name] = if ($SkipBecause) { "skipped: $SkipBecause" } else {
        try { & $Check | Out-Null; 'passed' } catch { "FAILED: $_" }
    }
    Write-Report $Results[$Name]
    Write-Host "${Name}: $($Results[$Name])"
}

# Runs certreq to create a key, and a request (PKCS10) or a certificate in the machine's store
# (Cert). Returns the file.
function New-Request([string] $Name, [string] $Type, [string] $Algorithm, [string] $Purpose) {
    $Keys.Add("$Prefix-$Name")
    $template, $made = (Join-Path $Work "$Name.inf"), (Join-Path $Work "$Name.pem")
    Set-Content -LiteralPath $template -Encoding ASCII -Value @(
        '[NewRequest]'
        "Subject = `"CN=$Prefix-$Name`""
        "KeyContainer = `"$Prefix-$Name`""
        "ProviderName = `"$Provider`""
        "KeyAlgorithm = $Algorithm"
        "KeyLength = $(if ($Algorithm -eq 'RSA') { 2048 } else { 256 })"
        'HashAlgorithm = SHA256'
        'MachineKeySet = true'
        "RequestType = $Type"
        '[EnhancedKeyUsageExtension]'
        "OID = $Purpose"
    )
    Invoke-Program certreq.exe '-q', '-new', $template, $made | Out-Null
    $made
}

function Find-Certificate([string] $Name) {
    $found = Get-ChildItem Cert:\LocalMachine\My | Where-Object Subject -eq "CN=$Prefix-$Name"
    if (-not $found) { throw "there is no certificate $Prefix-$Name" }
    $found
}

function Test-Certutil([string] $Certutil) {
    $listed = Invoke-Program $Certutil '-csp', $Provider, '-key'
    if ($listed -notmatch "$Prefix-code") { throw 'the key of certreq is not listed' }
    $thumbprint = (Find-Certificate 'code').Thumbprint
    Invoke-Program $Certutil '-f', '-csp', $Provider, '-repairstore', 'My', $thumbprint
}

function Test-DotNet {
    Add-Type -AssemblyName System.Security
    $signer = [Security.Cryptography.Pkcs.CmsSigner]::new((Find-Certificate 'code'))
    $signer.DigestAlgorithm = [Security.Cryptography.Oid]::new('2.16.840.1.101.3.4.2.1')
    $signer.IncludeOption = 'EndCertOnly'
    $content = [Security.Cryptography.Pkcs.ContentInfo]::new([byte[]] (1, 2, 3))
    $message = [Security.Cryptography.Pkcs.SignedCms]::new($content)
    $message.ComputeSignature($signer)
    $message.CheckSignature($true)
}

function Test-Signtool([string] $Signtool) {
    $certificate = Find-Certificate 'code'
    $ways = @(
        @('/f', (Join-Path $Work 'code.pem'), '/csp', $Provider, '/kc', "$Prefix-code"),
        @('/sm', '/sha1', $certificate.Thumbprint)
    )
    foreach ($way in $ways) {
        $file = Join-Path $Work 'signed.dll'
        Copy-Item -LiteralPath (Join-Path $PSScriptRoot 'x64\hsm_ksp.dll') $file -Force
        Invoke-Program $Signtool (@('sign', '/fd', 'sha256') + $way + $file)
        $signature = Get-AuthenticodeSignature -LiteralPath $file
        Write-Report "$($signature.Status): $($signature.StatusMessage)"
        # The certificate is untrusted, so the status can't be Valid.
        $isSigned = $signature.Status -notin 'NotSigned', 'HashMismatch' -and
            $signature.SignerCertificate.Thumbprint -eq $certificate.Thumbprint
        if (-not $isSigned) { throw 'the file has no signature by the key' }
    }
}

function Test-Iis {
    Import-Module WebAdministration
    New-Request 'web' 'Cert' 'ECDSA_P256' '1.3.6.1.5.5.7.3.1'
    $thumbprint = (Find-Certificate 'web').Thumbprint
    $listener = [Net.Sockets.TcpListener]::new([Net.IPAddress]::Loopback, 0)
    $listener.Start()
    $port = $listener.LocalEndpoint.Port
    $listener.Stop()
    New-Website -Name $Prefix -PhysicalPath $Work -IPAddress 127.0.0.1 -Port $port -Ssl
    $client = [Net.Sockets.TcpClient]::new()
    try {
        (Get-WebBinding -Name $Prefix).AddSslCertificate($thumbprint, 'My')
        $client.ReceiveTimeout = 30000
        $client.Connect('127.0.0.1', $port)
        $isOurs = { param($stream, $shown) $shown.GetCertHashString() -eq $thumbprint }
        $tls = [Net.Security.SslStream]::new($client.GetStream(), $false, $isOurs)
        $tls.AuthenticateAsClient('localhost', $null, 'Tls12', $false)
        Write-Report "a handshake of $($tls.SslProtocol)"
    } finally {
        $client.Dispose()
        Remove-Item "IIS:\SslBindings\127.0.0.1!$port" -ErrorAction SilentlyContinue
        Remove-Website -Name $Prefix
    }
}

function Test-CertificateAuthority {
    Import-Module ADCSDeployment
    $configuration = 'HKLM:\SYSTEM\CurrentControlSet\Services\CertSvc\Configuration'
    if (Get-ItemProperty $configuration -Name Active -ErrorAction SilentlyContinue) {
        throw 'this machine has a CA already, which is left alone'
    }
    # The setup would publish the CA's certificate, and the whole domain would trust it.
    if ((Get-CimInstance Win32_ComputerSystem).PartOfDomain) { throw 'this machine is in a domain' }
    $Keys.Add("$Prefix-ca")
    $database = (New-Item (Join-Path $Work 'ca') -ItemType Directory).FullName
    $installed = Install-AdcsCertificationAuthority -Force -CAType StandaloneRootCA `
        -CACommonName "$Prefix-ca" -CryptoProviderName "RSA#$Provider" -KeyLength 2048 `
        -HashAlgorithmName SHA256 -ValidityPeriod Days -ValidityPeriodUnits 2 `
        -DatabaseDirectory $database -LogDirectory $database
    try {
        Write-Report ($installed | Out-String)
        Invoke-Program certutil.exe '-ping', '30'
        $request = New-Request 'issued' 'PKCS10' 'ECDSA_P256' '1.3.6.1.5.5.7.3.1'
        $issued, $authority = (Join-Path $Work 'issued.cer'), "$env:COMPUTERNAME\$Prefix-ca"
        # A standalone CA keeps each request until an administrator issues it.
        $pending = Invoke-Program certreq.exe '-q', '-submit', '-config', $authority, $request
        if ($pending -notmatch '"(\d+)"') { throw 'certreq has printed no id of the request' }
        $id = $Matches[1]
        Invoke-Program certutil.exe '-config', $authority, '-resubmit', $id
        Invoke-Program certreq.exe '-q', '-retrieve', '-config', $authority, $id, $issued
        Invoke-Program certutil.exe '-verify', $issued
        Invoke-Program certutil.exe '-CRL'
    } finally {
        Uninstall-AdcsCertificationAuthority -Force
    }
}

function Remove-WhatWasMade {
    foreach ($store in 'My', 'CA', 'Root', 'REQUEST') {
        Get-ChildItem "Cert:\LocalMachine\$store" -ErrorAction SilentlyContinue |
            Where-Object Subject -like "CN=$Prefix-*" | Remove-Item
    }
    $listed = Invoke-Program certutil.exe '-csp', $Provider, '-key'
    foreach ($key in $Keys | Where-Object { $listed -match $_ }) {
        Invoke-Program certutil.exe '-csp', $Provider, '-delkey', $key
    }
}

Set-Content -LiteralPath $Report -Encoding UTF8 -Value "$Provider, $($Began.ToString('u'))"
Invoke-Check 'this machine' {
    Write-Report "$([Environment]::OSVersion), PowerShell $($PSVersionTable.PSVersion)"
    $lsa = Get-ItemProperty HKLM:\SYSTEM\CurrentControlSet\Control\Lsa
    $isProtected = $lsa.PSObject.Properties['RunAsPPL'] -and $lsa.RunAsPPL
    Write-Report "LSA protection (RunAsPPL): $isProtected"
    Write-Report (Get-FileHash "$env:SystemRoot\System32\hsm_ksp.dll").Hash
}
try {
    Invoke-Check 'certreq' {
        New-Request 'code' 'Cert' 'RSA' '1.3.6.1.5.5.7.3.3'
        $request = New-Request 'ec' 'PKCS10' 'ECDSA_P256' '1.3.6.1.5.5.7.3.1'
        Invoke-Program certutil.exe '-dump', $request
    }
    Invoke-Check 'certutil' { Test-Certutil certutil.exe }
    Invoke-Check 'certutil, 32 bits' { Test-Certutil "$env:SystemRoot\SysWOW64\certutil.exe" }
    Invoke-Check '.NET' { Test-DotNet }
    foreach ($architecture in 'x64', 'x86') {
        $inSdk = "${env:ProgramFiles(x86)}\Windows Kits\10\bin\*\$architecture\signtool.exe"
        $signtool = Get-Item $inSdk -ErrorAction SilentlyContinue | Select-Object -Last 1
        Invoke-Check "signtool, $architecture" { Test-Signtool $signtool.FullName } `
            $(if (-not $signtool) { 'the Windows SDK is not installed' })
    }
    Invoke-Check 'IIS' { Test-Iis } $(if (-not $Iis) { '-Iis was not given' })
    Invoke-Check 'AD CS' { Test-CertificateAuthority } `
        $(if (-not $CertificateAuthority) { '-CertificateAuthority was not given' })
} finally {
    # Also after Ctrl-C.
    Invoke-Check 'deleting what was made' { Remove-WhatWasMade }
}
Invoke-Check 'the event log' {
    $wanted = @{ LogName = 'Application'; ProviderName = 'hsm-ksp'; StartTime = $Began }
    Get-WinEvent -FilterHashtable $wanted -ErrorAction SilentlyContinue |
        ForEach-Object { Write-Report $_.Properties[0].Value }
}
Remove-Item -LiteralPath $Work -Recurse -ErrorAction SilentlyContinue

Write-Report "`n== Summary"
$Results.GetEnumerator() | ForEach-Object { Write-Report "$($_.Key): $($_.Value)" }
$isComplete = -not ($Results.Values -ne 'passed')
Write-Report "All has passed, and nothing was skipped: $isComplete"
Write-Host "The report is in $Report."
exit [int] [bool] ($Results.Values -like 'FAILED*')
