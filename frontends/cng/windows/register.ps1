#Requires -Version 5.1
#Requires -PSEdition Desktop
#Requires -RunAsAdministrator
<#
.SYNOPSIS
Installs and registers the key storage provider, then tests it with the Windows tools.

.DESCRIPTION
The first run creates the settings directory and exits. Fill it as docs/cng.md describes, and run
the script again. The tools' output goes to the report. The exit code is 1 if a check fails.

.PARAMETER Directory
Where the settings, the certificate of this machine and its key are. The default is that of the
last run, or else hsm-proxy in Program Files.

.PARAMETER Allow
Accounts and groups that may use the provider, besides SYSTEM and Administrators. They can't read
the directory "service", which is for the password of services.

.PARAMETER Iis
Also test an IIS binding. The provider then runs inside LSASS: use a test machine.

.PARAMETER CertificateAuthority
Also set up AD CS, issue a certificate, and remove the CA again. The machine trusts that CA
meanwhile: use a test machine that is not joined to a domain.

.PARAMETER NoChecks
Only install and register.

.PARAMETER Remove
Unregister the provider and delete its DLLs. Settings and keys stay.
#>
[CmdletBinding()]
param(
    [string] $Directory,
    [string[]] $Allow = @(),
    [string] $Report = 'hsm-ksp-report.txt',
    [switch] $Iis,
    [switch] $CertificateAuthority,
    [switch] $NoChecks,
    [switch] $Remove
)
Set-StrictMode -Version Latest
$ErrorActionPreference = 'Stop'

# Windows would redirect a 32-bit PowerShell to other directories and registry keys.
if ($env:PROCESSOR_ARCHITECTURE -ne 'AMD64') { throw 'Run this in a 64-bit PowerShell on x64.' }

$Dlls = [ordered]@{
    x64 = "$env:SystemRoot\System32\hsm_ksp.dll"
    x86 = "$env:SystemRoot\SysWOW64\hsm_ksp.dll"
}
$RegistryKey = 'HKLM:\SOFTWARE\hsm-proxy\ksp'
if (-not $Directory) {
    $last = Get-ItemProperty $RegistryKey -Name Settings -ErrorAction SilentlyContinue
    $Directory = if ($last) { Split-Path $last.Settings } else { "$env:ProgramFiles\hsm-proxy" }
}
$Directory = $ExecutionContext.SessionState.Path.GetUnresolvedProviderPathFromPSPath($Directory)
# In an argument of icacls, a backslash at the end would escape the quotation mark.
$Directory = $Directory.TrimEnd('\')
$Settings = Join-Path $Directory 'ksp.toml'

function Invoke-Regsvr32([string] $Options) {
    $process = Start-Process regsvr32.exe "/s $Options `"$($Dlls.x64)`"" -Wait -PassThru
    if ($process.ExitCode -ne 0) {
        throw "regsvr32 $Options ended with $($process.ExitCode): see the event log Application."
    }
}

# A DLL that a process has loaded can't be deleted or overwritten, but it can be renamed.
function Remove-Dll([string] $Path) {
    if (Test-Path -LiteralPath $Path) {
        Move-Item -LiteralPath $Path "$Path.$([guid]::NewGuid()).old"
    }
    Remove-Item "$Path.*.old" -ErrorAction SilentlyContinue
}

function Install-Provider {
    foreach ($architecture in $Dlls.Keys) {
        $source = Get-Item -LiteralPath (Join-Path $PSScriptRoot "$architecture\hsm_ksp.dll")
        Remove-Dll $Dlls[$architecture]
        Copy-Item -LiteralPath $source.FullName $Dlls[$architecture]
    }
    if (-not (Test-Path $RegistryKey)) { New-Item $RegistryKey -Force | Out-Null }
    Set-ItemProperty $RegistryKey -Name Settings -Value $Settings
    if (-not [Diagnostics.EventLog]::SourceExists('hsm-ksp')) {
        [Diagnostics.EventLog]::CreateEventSource('hsm-ksp', 'Application')
    }
    Invoke-Regsvr32 ''
}

# Creates a directory that only SYSTEM and Administrators can access. Rejects one created by another
# user, who could read the key and redirect passwords.
function Confirm-PrivateDirectory([string] $Path) {
    $security = [Security.AccessControl.DirectorySecurity]::new()
    $onlyAdministrators = 'O:BAD:P(A;OICI;FA;;;SY)(A;OICI;FA;;;BA)'
    $security.SetSecurityDescriptorSddlForm($onlyAdministrators, 'Owner, Access')
    [IO.Directory]::CreateDirectory($Path, $security) | Out-Null
    $found = Get-Acl -LiteralPath $Path
    $owner = $found.GetOwner([Security.Principal.SecurityIdentifier]).Value
    if (-not $found.AreAccessRulesProtected -or $owner -notin 'S-1-5-18', 'S-1-5-32-544') {
        throw "$Path exists, and is not private to Administrators: move it, or give -Directory."
    }
}

if ($Remove) {
    if (Test-Path -LiteralPath $Dlls.x64) { Invoke-Regsvr32 '/u' }
    $Dlls.Values | ForEach-Object { Remove-Dll $_ }
    if (Test-Path $RegistryKey) { Remove-Item $RegistryKey }
    Write-Host "The provider is removed. Its settings are still in $Directory."
    exit 0
}

Confirm-PrivateDirectory $Directory
Confirm-PrivateDirectory (Join-Path $Directory 'service')
foreach ($account in $Allow) {
    icacls.exe $Directory /grant "${account}:(OI)(CI)RX" | Out-Null
    if ($LASTEXITCODE -ne 0) { throw "icacls can't let $account read $Directory." }
}
Install-Provider
Write-Host 'The provider is registered. Programs that have it loaded need a restart.'

if (-not (Test-Path -LiteralPath $Settings)) {
    Copy-Item -LiteralPath (Join-Path $PSScriptRoot 'ksp.toml') $Settings
    Write-Host "Edit $Settings, copy the files that it names there, and run this script again."
    exit 0
}
if ($NoChecks) { exit 0 }
& (Join-Path $PSScriptRoot 'checks.ps1') -Report $Report -Iis:$Iis `
    -CertificateAuthority:$CertificateAuthority
exit $LASTEXITCODE
