#Requires -Version 5.1
#Requires -RunAsAdministrator
<#
.SYNOPSIS
Install Fleet Coordinator from this checkout, and start one service.

.DESCRIPTION
Creates a virtual environment under Program Files on first use, and runs `clusterctl windows install`.
Needs Python 3.14 or 3.15, installed for all users. See tools\docs\deploy\windows.md.

.EXAMPLE
tools\deploy\windows\install.ps1 master -Id m1 -Config C:\Cluster\cluster.toml -AllowFrom 10.0.0.0/24

.EXAMPLE
tools\deploy\windows\install.ps1 worker -Id w1 -Join 10.0.0.1:7201 -Token TOKEN -App my_agent:app -AppDirectory C:\Agent
#>
param(
    [Parameter(Mandatory, Position = 0)]
    [ValidateSet('master', 'worker', 'system-broker', 'hardware-broker', 'counters')]
    [string]$Role,
    [string]$Id,
    [string]$Config,
    [string]$Join,
    [string]$Token,
    [string]$App,
    [string]$AppDirectory,
    [string]$Policy,
    [string]$Account,
    # Addresses or subnets that the firewall admits to this Python interpreter. By default, no rule is added.
    [string[]]$AllowFrom,
    # By default, the newest supported one that is installed for all users.
    [string]$Python,
    [string]$Destination = "$env:ProgramFiles\FleetCoordinator"
)

$ErrorActionPreference = 'Stop'

function Invoke-Program([string]$Program, [string[]]$Arguments) {
    & $Program @Arguments
    if ($LASTEXITCODE) { throw "$Program failed with exit status $LASTEXITCODE" }
}

$checkout = (Resolve-Path -LiteralPath "$PSScriptRoot\..\..\..").ProviderPath
$interpreter = Join-Path $Destination 'Scripts\python.exe'
$clusterctl = Join-Path $Destination 'Scripts\clusterctl.exe'
$printBase = '-c', 'import sys; print(sys._base_executable)'

# Services cannot read a user's profile, and that user could replace the code that they run.
$inProfile = "$(Split-Path $env:USERPROFILE)\*"

function Find-Python {
    # The launcher lists its interpreters with the newest first. By itself it would take that one, even if unsupported.
    foreach ($line in Invoke-Program 'py' '-0p') {
        if ($line -notmatch '[A-Z]:\\.*\.exe') { continue }
        $candidate = $Matches[0]
        if ($candidate -like $inProfile -or -not (Test-Path -LiteralPath $candidate)) { continue }
        $null = & $candidate -B (Join-Path $checkout 'tools\dev\check_python.py')
        if (-not $LASTEXITCODE) { return $candidate }
    }
    throw 'found no Python 3.14 or 3.15 that is installed for all users; install one, or name it with -Python'
}

if (-not (Test-Path -LiteralPath $clusterctl)) {
    if (-not $Python) { $Python = Find-Python }
    $base = Invoke-Program $Python $printBase
    if ($base -like $inProfile) {
        throw "$base is in a user profile; install Python for all users, and name it with -Python"
    }
    Invoke-Program $base ('-m', 'venv', $Destination)
    Invoke-Program $interpreter ((Join-Path $checkout 'tools\dev\bootstrap.py'), 'install', 'server')
}

if ($AllowFrom) {
    # Workers choose free ports by default, so the rule names the program.
    Remove-NetFirewallRule -Name FleetCoordinator -ErrorAction SilentlyContinue
    $null = New-NetFirewallRule -Name FleetCoordinator -DisplayName 'Fleet Coordinator' -Direction Inbound `
        -Protocol TCP -Program (Invoke-Program $interpreter $printBase) -RemoteAddress ($AllowFrom -split ',')
}

$arguments = @()
if ($Config) { $arguments += '--config', $Config }
$arguments += 'windows', 'install', $Role.ToLowerInvariant(), '--start'
$options = @{ id = $Id; join = $Join; app = $App; 'app-directory' = $AppDirectory; policy = $Policy; account = $Account }
foreach ($name in $options.Keys) {
    # Windows PowerShell misquotes an argument that ends with a backslash.
    if ($options[$name]) { $arguments += "--$name", $options[$name].TrimEnd('\') }
}

$previousToken = $env:CLUSTER_JOIN_TOKEN
try {
    if ($Token) { $env:CLUSTER_JOIN_TOKEN = $Token }
    Invoke-Program $clusterctl $arguments
} finally {
    $env:CLUSTER_JOIN_TOKEN = $previousToken
}
Write-Output "Manage it with: & '$clusterctl' service --help"
